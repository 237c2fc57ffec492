//! The errors of a start. Each says why the node did not start, and offers its advice as a value.

use std::{net::SocketAddr, path::PathBuf};

use crate::{
    data::DataError,
    endpoint::BindError,
    handoff::HandoffError,
    journal::JournalOpenError,
    meta::MetaError,
    shard::{EnvError, ShardError},
};

/// Why a node did not start. Show [`Self::advice`] below the text of the error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Data(#[from] DataError),
    /// The certificate is a client's.
    #[error("the certificate is for {0}, not for a node")]
    NotANode(String),
    /// There is no address that others could dial.
    #[error("--listen {0} is a wildcard address, which others cannot connect to")]
    NoAdvertise(SocketAddr),
    /// The directory's node is no member any more.
    #[error("node {name} has left this cluster, and cannot start again")]
    Left {
        /// The node's name.
        name: String,
    },
    /// The port cannot be served on.
    #[error(transparent)]
    Endpoint(#[from] BindError),
    /// The data directory is empty, and the start mode neither founds nor joins a cluster.
    #[error("this node is in no cluster yet")]
    NoCluster,
    /// No member has let the node in.
    #[error("could not join through {addresses}: {reason}")]
    Join {
        /// The addresses that were asked.
        addresses: String,
        /// The last reason.
        reason: String,
    },
    /// The data directory is empty, and the node's running cluster does not let it in.
    #[error(
        "the data directory {} of node {name} is empty, and its running cluster does not let it \
         in: {member} says {reason}", data.display()
    )]
    DataLost {
        /// The node's name.
        name: String,
        /// The node's data directory.
        data: PathBuf,
        /// The address of a member of the cluster.
        member: String,
        /// Why that member refuses the node.
        reason: String,
    },
    /// The data directory is empty, although the node had a cluster, and no other member has it.
    #[error(
        "the data directory {} is empty, but {} says that this node has a cluster, so it creates \
         no new one", data.display(), cluster_file.display()
    )]
    OnlyDataMissing {
        /// The node's data directory.
        data: PathBuf,
        /// The file that records the cluster.
        cluster_file: PathBuf,
    },
    /// The directory has data, its identity and metadata are lost, and no member of its cluster
    /// answers.
    #[error(
        "the data directory {} has data of a cluster, but its identity.json and its metadata are \
         lost, and no other member answers", data.display()
    )]
    IdentityLost {
        /// The data directory.
        data: PathBuf,
    },
    /// The journal cannot be opened.
    #[error(transparent)]
    Journal(#[from] JournalOpenError),
    /// The shard store cannot be opened.
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// The hint queues cannot be opened.
    #[error(transparent)]
    Handoff(#[from] HandoffError),
    /// The disk has lost a part of the metadata.
    #[error("{0}")]
    LostMetadata(EnvError),
    /// Metadata did not start.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

impl StartError {
    /// What the operator can do about the error, one remedy in each item. Errors that nodes also
    /// send to each other have their remedy in their text instead.
    #[must_use]
    pub const fn advice(&self) -> &'static [&'static str] {
        match self {
            Self::Data(error) => error.advice(),
            Self::Endpoint(error) => error.advice(),
            Self::Journal(error) => error.advice(),
            Self::NotANode(_) => &["make a node's certificate with 'quorate certs node'"],
            Self::NoAdvertise(_) => {
                &["use --advertise HOST:PORT to name the address that others should connect to"]
            }
            Self::Left { .. } => &[
                "to use this machine again, run 'quorate reset' and join under a new name",
                "or start with an empty --data directory, a certificate with a new name, and \
                 --join HOST:PORT",
            ],
            Self::NoCluster => &["start it with --bootstrap or --join HOST:PORT"],
            Self::DataLost { .. } => {
                &["the node will not bootstrap a second cluster: if its disk is just not mounted, \
                 mount it and start the node again"]
            }
            Self::OnlyDataMissing { .. } => &[
                "if the disk is not mounted, mount it and start the node again",
                "to begin afresh without the old data, delete that file and start the node again; \
                 for a container, run 'quorate reset --accept-loss' on its volume instead",
            ],
            Self::IdentityLost { .. } => &[
                "start the other members, and this node with --join HOST:PORT",
                "if there are none, restore the directory from a backup, or move it away to start \
                 a new cluster",
            ],
            Self::LostMetadata(_) => {
                &["replace the disk, then start the node with an empty --data directory, and it \
                 restores its data from the other nodes"]
            }
            Self::Join { .. } | Self::Shard(_) | Self::Handoff(_) | Self::Meta(_) => &[],
        }
    }
}
