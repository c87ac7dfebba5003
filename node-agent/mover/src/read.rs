//! Answers requests for parts of a backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_backup::Reader;
use bellwether_proto::v1::{self, mover_input, mover_output};
use bellwether_types::text::excerpt;
use futures::{StreamExt, TryStreamExt};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::catalog::Catalog;
use crate::damage;
use crate::failure::Result;
use crate::link::{Inputs, Link, on_thread};

pub const READ_BYTES_MAX: u32 = 2 << 20;
/// How many reads run concurrently, for a caller that pipelines its requests.
const READS_AT_ONCE: usize = 4;

pub fn run(
    catalog: &Catalog,
    job: &v1::ReadJob,
    inputs: Inputs,
    link: &Link,
) -> Result<v1::BackupProgress> {
    let choice = job.choice.clone().unwrap_or_default();
    let (backup, notes) = damage::report(catalog, &choice.id, link, catalog.choose(&choice, link))?;
    link.meter.begin(format!("reading {}", backup.vm), 0);
    let mut readers = BTreeMap::new();
    for file in &backup.files {
        readers.insert(file.name.as_str(), Arc::new(catalog.repository.reader(file)?));
    }
    let (view, specification) = (Some(catalog.view(&backup)), backup.specification.clone());
    if job.check_originals {
        let versions = backup.files.iter().map(|it| (it.name.clone(), it.version.clone()));
        let originals = v1::BackupOriginals { versions: versions.collect() };
        link.send(mover_output::Kind::Originals(originals))?;
    }
    let first = v1::BackupData { backup: view, specification, notes, ..<_>::default() };
    link.send(mover_output::Kind::Data(first))?;

    let serve = async |input: v1::MoverInput| -> Result<v1::BackupData> {
        let Some(mover_input::Kind::Read(read)) = input.kind else {
            return Err(Status::invalid_argument("this job takes only read requests").into());
        };
        let reader = readers.get(read.file.as_str()).cloned().ok_or_else(|| {
            Status::not_found(format!("backup {} has no file `{}`", backup.id, excerpt(&read.file)))
        })?;
        on_thread(move || answer(&reader, read.offset, read.length)).await
    };
    let answers = ReceiverStream::new(inputs).map(serve).buffered(READS_AT_ONCE);
    let answered =
        link.wait(answers.try_for_each(|data| link.post(mover_output::Kind::Data(data))));
    damage::report(catalog, &backup.id, link, answered)?;
    Ok(<_>::default())
}

/// Reads a range, clipped to the end of the file. If the range is all zeros, the reply has no data, and `zero_until`
/// gives the offset up to which the file is known to be zero.
pub fn answer(reader: &Reader, offset: u64, length: u32) -> Result<v1::BackupData> {
    let bytes = reader.bytes();
    if length > READ_BYTES_MAX || offset > bytes {
        return Err(Status::out_of_range(format!(
            "cannot read {length} bytes at offset {offset}: the file has {bytes} bytes, and the limit \
             for one read is {READ_BYTES_MAX}"
        ))
        .into());
    }
    let end = offset.saturating_add(length.into()).min(bytes);
    let mut zero_until = reader.zero_until(offset)?;
    if zero_until < end {
        let data = reader.read_at(offset, length as usize)?;
        if data.iter().any(|byte| *byte != 0) {
            return Ok(v1::BackupData { data, ..<_>::default() });
        }
        zero_until = end;
    }
    Ok(v1::BackupData { zero_until, ..<_>::default() })
}
