//! Decompresses clusters, and caches the most recently used ones.

use std::collections::VecDeque;
use std::io::Read;

use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::inflate_flags::TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
use miniz_oxide::inflate::core::{DecompressorOxide, decompress};
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

use crate::header::{ImageError, Packing};

/// The largest zstd window. QEMU never needs more than its largest cluster.
const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// The size of the cache of decompressed clusters. A guest reads each cluster in small parts, and alternates between
/// clusters when it reads several files at once.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// Decompresses `packed` into `cluster`. Trailing bytes, which belong to other clusters, are ignored.
pub fn unpack(packing: Packing, packed: &[u8], cluster: &mut [u8]) -> Result<(), ImageError> {
    let is_whole = match packing {
        Packing::Deflate => inflate(packed, cluster),
        Packing::Zstd => {
            let mut decoder = FrameDecoder::new();
            decoder.set_max_window_size(WINDOW_BYTES_MAX);
            let stream = StreamingDecoder::new_with_decoder(packed, decoder);
            stream.is_ok_and(|mut stream| stream.read_exact(cluster).is_ok())
        }
    };
    if is_whole {
        Ok(())
    } else {
        Err(ImageError::Damaged("a compressed cluster cannot be decompressed"))
    }
}

fn inflate(packed: &[u8], cluster: &mut [u8]) -> bool {
    let flags = TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
    let mut inflater = Box::<DecompressorOxide>::default();
    let (status, _, filled) = decompress(&mut inflater, packed, cluster, 0, flags);
    // A full cluster is enough, whether or not the end of the stream was seen.
    matches!(status, TINFLStatus::Done | TINFLStatus::HasMoreOutput) && filled == cluster.len()
}

/// An LRU cache of decompressed clusters, by their offsets in the file.
#[derive(Default)]
pub struct Unpacked {
    clusters: VecDeque<(u64, Vec<u8>)>,
}

impl Unpacked {
    /// The cluster at this offset of the file. On a cache miss, `unpack` decompresses it.
    pub fn get(
        &mut self,
        place: u64,
        unpack: impl FnOnce() -> Result<Vec<u8>, ImageError>,
    ) -> Result<&[u8], ImageError> {
        let known = self.clusters.iter().position(|(at, _)| *at == place);
        let cluster = match known.and_then(|index| self.clusters.remove(index)) {
            Some(cluster) => cluster,
            None => (place, unpack()?),
        };
        if (self.clusters.len() + 1) * cluster.1.len() > KEPT_BYTES_MAX {
            self.clusters.pop_back();
        }
        self.clusters.push_front(cluster);
        Ok(&self.clusters[0].1)
    }
}
