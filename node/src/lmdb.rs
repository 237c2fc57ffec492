//! LMDB environments, as shards and metadata use them.
