//! Restores the metadata of the only voter from its second copy, and reports that.
//!
//! Invariants: only a copy with every acknowledged change is used, and the files that it replaces
//! are kept. A restore only renames directories, so it works on a full disk, and the next start
//! finishes one that a crash has interrupted.

use std::{fs, sync::Arc, time::Duration};

use quorate_memory::MutexExt;

use super::{StartError, salvage::DAMAGED_META_DIR, succession::put_aside};
use crate::{
    data::{DataDir, DataError},
    disk::{self, SystemDisk},
    meta::{self, CopyVerdict, Meta},
    notice::notice,
    service::NodeServices,
};

const COPY_DIR: &str = "meta.copy";
/// The directory that keeps a copy which could not replace lost metadata.
const UNUSED_COPY_DIR: &str = "meta.copy.unused";
/// How often the node checks whether the operator has deleted the damaged files.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Replaces lost metadata by its second copy, if that has every acknowledged change.
pub(super) fn restore_if_lost(data: &DataDir) -> Result<(), DataError> {
    let original = data.join("meta");
    let copy = data.join(COPY_DIR);
    let failed = |error| data.failed(error);

    match meta::judge_copy(&original, &copy, data.witnessed_commit()) {
        CopyVerdict::NotNeeded => Ok(()),
        CopyVerdict::Replaces { damage } => {
            tracing::error!(
                "the metadata of this node {damage}; the node keeps what is left as \
                 {DAMAGED_META_DIR}, and restores it from its second copy, which has every \
                 acknowledged change"
            );
            let aside = data.join(DAMAGED_META_DIR);
            put_aside(&original, &aside).map_err(failed)?;
            // The notice lasts as long as this directory, also if nothing was left to keep in it.
            let _ = fs::create_dir(&aside);
            disk::rename(&SystemDisk, &copy, &original).map_err(failed)
        }
        CopyVerdict::Unusable { reason } => {
            tracing::error!(
                "the metadata of this node is damaged, missing or old, and its second copy cannot \
                 be used: {reason}. The node keeps the copy as {UNUSED_COPY_DIR}"
            );
            put_aside(&copy, &data.join(UNUSED_COPY_DIR)).map_err(failed)
        }
    }
}

/// Removes the copy of metadata that the node is about to give up, so that no start restores it.
pub(super) fn remove(data: &DataDir) -> Result<(), DataError> {
    meta::remove_copy(&data.join(COPY_DIR)).map_err(|error| data.failed(error))
}

/// Makes the open metadata store keep its second copy.
pub(super) fn keep(data: &DataDir, meta: &Meta) -> Result<(), StartError> {
    Ok(meta.keep_copy(&data.join("meta"), &data.join(COPY_DIR), data.commit_witness()?)?)
}

/// Raises a notice if the only voter has damaged metadata that was moved away. The returned task
/// ends the notice once the operator has deleted it.
pub(super) fn report(services: &Arc<NodeServices>) -> Option<impl Future<Output = ()> + use<>> {
    let aside = services.data.join(DAMAGED_META_DIR);
    if !services.cx.meta.needs_copy() || !aside.exists() {
        return None;
    }
    let detail = format!(
        "the metadata was damaged or missing, and has been restored: check the disk, and delete {}",
        aside.display()
    );
    let raised = notice("damaged_aside", false, detail);
    services.host_notices.locked().push(raised.clone());

    let services = Arc::clone(services);
    Some(async move {
        let is_deleted = |data: &DataDir| Ok(!data.join(DAMAGED_META_DIR).exists());
        while !services.data.run(is_deleted).await.unwrap_or(false) {
            services.cx.ticks().next(POLL_INTERVAL).await;
        }
        services.host_notices.locked().retain(|notice| *notice != raised);
    })
}
