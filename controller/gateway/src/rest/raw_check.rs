//! Refuses an upload that is not a complete raw disk, unless it says that it is raw.
//!
//! The cluster stores the bytes as they are, and an image in another format would not boot. gRPC calls are not
//! checked: `bell` has converted the image, and the disk in it may begin with anything.

use bellwether_image::{Foreign, LAYOUT_BYTES, described_bytes};
use bellwether_proto::v1::{DataFrame, UploadFrame};

use crate::error::ApiError;

const SECTOR_BYTES: usize = 512;
const OVERRIDE: &str = "or give format=raw to store it unchanged";

/// Looks at the frames of one upload before they are passed on.
#[derive(Default)]
pub struct RawCheck {
    /// The size of the volume; none if nothing is checked.
    bytes: Option<u64>,
    /// The beginning of the contents, until it has been checked.
    start: Option<Vec<u8>>,
}

impl RawCheck {
    pub fn inspect(&mut self, frame: &UploadFrame) -> Result<(), ApiError> {
        if let Some(header) = frame.header.as_ref().filter(|header| header.format != "raw") {
            // The beginning of a resumed upload came with an earlier request.
            let start = (header.offset == 0).then(|| vec![0; LAYOUT_BYTES]);
            *self = Self { bytes: Some(header.bytes), start };
        }
        let (Some(bytes), Some(DataFrame { offset, data, last, .. })) = (self.bytes, &frame.data)
        else {
            return Ok(());
        };
        let end = offset.saturating_add(data.len() as u64);
        if let Some(start) = &mut self.start {
            let place = start.iter_mut().skip(usize::try_from(*offset).unwrap_or(usize::MAX));
            place.zip(data).for_each(|(to, from)| *to = *from);
        }
        if let Some(start) = self.start.take_if(|_| *last || end >= LAYOUT_BYTES as u64) {
            check_start(&start, bytes)?;
        }
        let sector = &data[data.len().saturating_sub(SECTOR_BYTES)..];
        Foreign::of_end(sector, end).map_or(Ok(()), |found| Err(not_raw(found)))
    }
}

fn check_start(start: &[u8], bytes: u64) -> Result<(), ApiError> {
    if let Some(found) = Foreign::of_start(start) {
        return Err(not_raw(found));
    }
    match described_bytes(start) {
        Some(described) if described > bytes => Err(ApiError::invalid(format!(
            "the disk is incomplete: it has {bytes} bytes, but its partitions or file system end at byte \
             {described}; download or copy it again, {OVERRIDE}"
        ))),
        _ => Ok(()),
    }
}

fn not_raw(found: Foreign) -> ApiError {
    let remedy = found.remedy();
    ApiError::invalid(format!("the file is not a raw disk: it {found}; {remedy}, {OVERRIDE}"))
}
