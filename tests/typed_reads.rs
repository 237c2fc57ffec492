//! Streams of rows, typed rows, the blocking client and the calls of operators.
