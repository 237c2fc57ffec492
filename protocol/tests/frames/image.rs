//! The messages of backups and restores.

use quorate_protocol::{
    id::{MetaIndex, ShardId, Version},
    message::*,
};

use super::{Case, case};

pub(super) fn cases() -> [Case; 17] {
    let shard = ShardId(7);
    let meta_index = MetaIndex(12);
    let stamp = [1, 2, 3, 4, 5, 6, 7, 8];
    let bytes = 8192;
    let checksum = 300;
    let upload = 5;
    let image =
        Image { stamp, bytes, checksum, values: 2, digest: 9, highest_version: Version(100) };

    [
        case("describe-image", 50, DescribeImage { shard, meta_index }, b""),
        case("image-described", 50, ImageDescribed { image: Some(image) }, b""),
        case("image-described-format-2", 50, ImageDescribed { image: Some(image) }, b"\x02\0\0\0"),
        case("read-image", 51, ReadImage { shard, stamp, offset: 4096, length: 4 }, b""),
        case("image-read", 51, ImageRead {}, b"page"),
        case("begin-upload", 52, BeginUpload { shard, meta_index, bytes }, b""),
        case("upload-begun", 52, UploadBegun { upload: Some(upload) }, b""),
        case("write-image", 53, WriteImage { shard, upload, offset: 4096 }, b"page"),
        case("image-written", 53, ImageWritten {}, b""),
        case("install-image", 54, InstallImage { shard, upload, checksum }, b""),
        case("image-installed", 54, ImageInstalled {}, b""),
        case("ingest", 55, Ingest { shard, meta_index }, b"<rows>"),
        case("ingested", 55, Ingested {}, b""),
        case("meta-export", 56, MetaExport { meta_index }, b""),
        case("meta-exported", 56, MetaExported {}, b"<metadata>"),
        case("check-format", 58, CheckFormat { format: 2 }, b""),
        case("format-checked", 58, FormatChecked {}, b""),
    ]
}
