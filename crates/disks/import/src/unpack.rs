//! Decompresses xz, gzip and zstd files, including those that consist of several streams.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use bellwether_image::Foreign;
use flate2::bufread::MultiGzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::format::signature;
use crate::{Error, Job};

/// The most memory that decompressing a file may need. `xz -9` needs 65 MiB, and `zstd --long=30` needs this much.
const WINDOW_BYTES_MAX: u32 = 1 << 30;

/// The contents of a compressed file, or the file itself if it is not compressed.
pub(crate) fn unpack(job: &Job, name: &str, file: File) -> Result<File, Error> {
    let Some(Foreign::Compressed { program }) = signature(&file)? else { return Ok(file) };
    let step = format!("unpacking {name}");
    let packed = BufReader::with_capacity(64 << 10, job.read(&step, &file)?);
    match program {
        "gzip" => job.store(&step, MultiGzDecoder::new(packed)),
        "xz" => job.store(&step, XzReader::new_mem_limit(packed, true, WINDOW_BYTES_MAX >> 10)),
        "zstd" => job.store(&step, Zstd::new(packed)),
        _ => Err(Error::invalid(
            name,
            format!("is compressed with {program}; decompress it first with `{program} -d`"),
        )),
    }
}

/// A zstd reader that reads all frames. The library's reader stops after the first, and does not verify its checksum.
struct Zstd<R> {
    packed: R,
    frame: FrameDecoder,
}

impl<R: BufRead> Zstd<R> {
    fn new(packed: R) -> Self {
        let mut frame = FrameDecoder::new();
        frame.set_max_window_size(WINDOW_BYTES_MAX.into());
        Self { packed, frame }
    }

    /// Checks the frame that has ended, and begins the next; false at the end of the file.
    fn next_frame(&mut self) -> io::Result<bool> {
        let stored = self.frame.get_checksum_from_data();
        if stored.is_some() && stored != self.frame.get_calculated_checksum() {
            return Err(io::Error::new(ErrorKind::InvalidData, "the zstd checksum does not match"));
        }
        while !self.packed.fill_buf()?.is_empty() {
            let length = match self.frame.reset(&mut self.packed) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => u64::from(length),
                Err(error) => return Err(io::Error::other(error)),
            };
            if io::copy(&mut self.packed.by_ref().take(length), &mut io::sink())? < length {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                self.frame.decode_blocks(&mut self.packed, one).map_err(io::Error::other)?;
            } else if !self.next_frame()? {
                return Ok(0);
            }
        }
        self.frame.read(into)
    }
}
