//! Compares the blocks of a point that may have changed (the *candidates*) with the replica's hashes, and sends the
//! pages that differ.

use std::ops::Range;
use std::time::{Duration, Instant};

use bellwether_proto::v1::replica_frame::Kind as Frame;
use bellwether_proto::v1::{self, mover_input};
use bellwether_replica::wire::{
    BLOCK_BYTES, BLOCK_HASH_BYTES, Changes, HASH_BYTES, PAGE_BYTES, ZERO_HASH, page_hash,
};
use futures::FutureExt;
use tonic::Status;

use super::{Offer, malformed};
use crate::direct::Connection;
use crate::failure::{Failure, Result};
use crate::link::{Inputs, Link};

/// The most that is read from a disk at once, and roughly the size of one frame. Working in such pieces lets reading,
/// sending and the replica's staging overlap.
const RUN_BYTES: u64 = 256 << 10;
const RANGES_MAX: usize = 4096;
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

pub struct Comparison<'a> {
    vm_id: &'a str,
    inputs: &'a mut Inputs,
    link: &'a Link,
    direct: Option<&'a mut Connection>,
    sent: v1::FilesSent,
    reported_at: Instant,
    changes: Changes,
}

impl<'a> Comparison<'a> {
    pub fn new(
        vm_id: &'a str,
        inputs: &'a mut Inputs,
        link: &'a Link,
        direct: Option<&'a mut Connection>,
    ) -> Self {
        let (sent, changes) = <_>::default();
        Self { vm_id, inputs, link, direct, sent, reported_at: Instant::now(), changes }
    }

    /// Compares the blocks of one file that may differ from the replica's (`offer.candidates`), and sends the pages
    /// that do differ. `read` is called at most once for each block.
    pub fn send(
        &mut self,
        offer: &Offer,
        mut read: impl FnMut(u64, &mut [u8]) -> Result<()>,
    ) -> Result<()> {
        let v1::ReplicaFile { name, bytes, slot, .. } = &offer.file;
        let blocks = offer.candidates.blocks_from(0).take_while(|block| block.start < *bytes);
        let mut blocks = blocks.map(|block| block.start..block.end.min(*bytes)).peekable();
        let mut buffer = vec![0; RUN_BYTES as usize];
        while blocks.peek().is_some() {
            let reply = self.next_hashes(name)?;
            if reply.has_file && slot.is_none() {
                self.sent.done_bytes += offer.candidates.bytes();
                return Ok(());
            }
            let hashed = (reply.hashes.len() / BLOCK_HASH_BYTES) as u64;
            for (mut count, mut theirs) in [(reply.zero_blocks, &[][..]), (hashed, &reply.hashes)] {
                while count > 0 {
                    let mut run = blocks.next().ok_or_else(out_of_turn)?;
                    let has_data = offer.data.any(&run);
                    let follows = |run: &Range<u64>, next: &Range<u64>| {
                        let fits = next.end - run.start <= RUN_BYTES.min(count * BLOCK_BYTES);
                        next.start == run.end && fits && offer.data.any(next) == has_data
                    };
                    while let Some(next) = blocks.next_if(|next| follows(&run, next)) {
                        run.end = next.end;
                    }
                    let ours = &mut buffer[..(run.end - run.start) as usize];
                    let taken = (run.end - run.start).div_ceil(BLOCK_BYTES);
                    let hashes;
                    (hashes, theirs) =
                        theirs.split_at(theirs.len().min(taken as usize * BLOCK_HASH_BYTES));
                    if has_data {
                        read(run.start, ours)?;
                        self.compare(name, run.start, ours, hashes)?;
                    } else if !hashes.is_empty() {
                        ours.fill(0);
                        self.compare(name, run.start, ours, hashes)?;
                    }
                    count -= taken;
                    self.advance(taken * BLOCK_BYTES)?;
                }
            }
        }
        self.flush(name)
    }

    pub fn complete(mut self) -> Result<()> {
        if self.sent.direct_bytes > 0
            && let Some(direct) = &mut self.direct
        {
            self.link.wait(direct.flush().map(Ok))?.map_err(|it| self.broken(&it))?;
        }
        self.link.send_frame(Frame::Sent(v1::FilesSent { complete: true, ..self.sent }))
    }

    fn next_hashes(&mut self, name: &str) -> Result<v1::PageHashes> {
        loop {
            let mover_input::Kind::Frame(frame) = self.link.receive(self.inputs)? else { continue };
            match frame.kind {
                Some(Frame::Hashes(reply)) if reply.name == name => {
                    let is_whole = reply.hashes.len().is_multiple_of(BLOCK_HASH_BYTES);
                    let is_bounded = reply.zero_blocks <= u64::from(u32::MAX);
                    return if is_whole && is_bounded { Ok(reply) } else { Err(out_of_turn()) };
                }
                // Skip a `has_file` reply for another file. `send` reads replies only while a file has blocks to
                // compare, so the reply for a file without such blocks is still in the queue.
                Some(Frame::Hashes(reply)) if reply.has_file => {}
                _ => return Err(out_of_turn()),
            }
        }
    }

    /// Compares our data with the replica's hashes, `theirs`. A missing hash means that the replica has zeros there.
    fn compare(&mut self, name: &str, start: u64, ours: &[u8], theirs: &[u8]) -> Result<()> {
        let theirs = theirs.chunks(HASH_BYTES).chain(std::iter::repeat(&ZERO_HASH[..]));
        let pages = (start..).step_by(PAGE_BYTES as usize).zip(ours.chunks(PAGE_BYTES as usize));
        for ((offset, page), _) in
            pages.zip(theirs).filter(|((_, it), hash)| page_hash(it) != **hash)
        {
            self.changes.push(offset, page);
            self.sent.changed_bytes += page.len() as u64;
        }
        let is_full = self.changes.data.len() as u64 >= RUN_BYTES;
        if is_full || self.changes.zeros.len() >= RANGES_MAX { self.flush(name) } else { Ok(()) }
    }

    fn flush(&mut self, name: &str) -> Result<()> {
        let changes = std::mem::take(&mut self.changes);
        if changes.is_empty() {
            return Ok(());
        }
        let pages = changes.pack(self.vm_id, name).map_err(malformed)?;
        let Some(direct) = &mut self.direct else {
            return self.link.send_frame(Frame::Pages(pages));
        };
        let begun = Instant::now();
        self.sent.direct_bytes +=
            self.link.wait(direct.send(&pages).map(Ok))?.map_err(|it| self.broken(&it))?;
        self.sent.direct_wait_us += begun.elapsed().as_micros() as u64;
        Ok(())
    }

    /// Tells the leader that the direct connection has failed, so that the next attempt avoids it.
    fn broken(&self, error: &std::io::Error) -> Failure {
        let _cancelled =
            self.link.send_frame(Frame::Sent(v1::FilesSent { direct_failed: true, ..self.sent }));
        Failure(Status::aborted(format!(
            "the connection to the replica's node has failed: {error}"
        )))
    }

    fn advance(&mut self, bytes: u64) -> Result<()> {
        self.sent.done_bytes += bytes;
        if self.reported_at.elapsed() < REPORT_INTERVAL {
            return Ok(());
        }
        self.reported_at = Instant::now();
        self.link.send_frame(Frame::Sent(self.sent))
    }
}

fn out_of_turn() -> Failure {
    Failure(Status::invalid_argument("the other site has sent hashes that do not fit the point"))
}
