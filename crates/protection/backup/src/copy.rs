//! Copies a backup to another repository.
//!
//! A blob's ID depends on the repository's master key, so it does not show whether the target has the data. A backup
//! that both repositories have does: a chunk that is unchanged in the source is unchanged in the target, and is not read.

use std::num::NonZeroU64;

use crate::fetch::Fetcher;
use crate::map::FileMap;
use crate::{Manifest, Progress, Repository, Result, Writer};

impl Repository {
    /// Copies `backup` from `source`. `shared` is another backup of the VM, as the source and as this repository have it.
    /// `progress` advances by the size of the files. The caller commits the result.
    pub fn copy(
        &self,
        source: &Self,
        backup: &Manifest,
        shared: Option<(&Manifest, &Manifest)>,
        bytes_per_s: Option<NonZeroU64>,
        progress: &Progress,
    ) -> Result<(Writer, Manifest)> {
        let mut writer = self.writer(bytes_per_s)?;
        let mut manifest = Manifest {
            copy_of: backup.origin().into(),
            source_id: backup.id.clone(),
            // When a copy is stored says nothing about its order, which the source's listing has settled.
            is_ordered: true,
            ..backup.clone()
        };
        for file in &mut manifest.files {
            let parents =
                match shared.map(|(there, here)| (there.file(&file.name), here.file(&file.name))) {
                    Some((Ok(there), Ok(here))) => Some((
                        FileMap::load(&Fetcher::new(source, None), there)?,
                        writer.load_parent(here)?,
                    )),
                    _ => None,
                };
            let new = writer.start_file(&file.name, file.bytes, None)?;
            let is_missing = |chunk, id| {
                let same = parents.as_ref().filter(|(there, _)| there.get(chunk) == id);
                !same.is_some_and(|(_, here)| writer.inherit(new, chunk, here))
            };
            let reader = source.reader(file)?;
            reader
                .read_chunks(progress, is_missing, |chunk, it| writer.put_copy(new, chunk, it))?;
            // Changes are tracked for each repository separately.
            file.token.clear();
        }
        writer.finish().map(|()| (writer, manifest))
    }
}
