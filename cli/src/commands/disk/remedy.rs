//! Suggests shell commands that convert an unsupported file into an image that can be imported.

use std::path::{Path, PathBuf};

use bellwether_image::{Foreign, ImageError};
use bellwether_import::Format;
use bellwether_input::has_extension;
use bellwether_types::text::shell_word;

use crate::args::ImportArgs;

/// The commands to run instead of an import that was refused. `target` is absolute.
pub fn remedy(args: &ImportArgs, target: &Path, error: &ImageError) -> Option<String> {
    let commands = Commands::new(args, target)?;
    Some(match error {
        ImageError::OtherFormat { found, .. } => commands.for_foreign(*found),
        ImageError::Corrupt => {
            format!("repair it with `qemu-img check -f qcow2 -r all {}`", commands.source)
        }
        _ => return None,
    })
}

/// The arguments for the commands that [`remedy`] suggests, quoted for a shell.
struct Commands {
    source: String,
    /// An unused path for a temporary file. It is in the target's directory, which must have space for a disk anyway.
    scratch: String,
    /// The options of the import, except for the format.
    options: String,
    /// The likely format of the source once it is decompressed. The import checks it.
    inner_format: Format,
}

impl Commands {
    fn new(args: &ImportArgs, target: &Path) -> Option<Self> {
        // No tool mistakes an absolute path for an option, a protocol or a remote host.
        let source = std::path::absolute(&args.source).ok()?;
        let size = args.size.map(|mib| format!(" --size {mib}M")).unwrap_or_default();
        let is_qcow2 = has_extension(&source.with_extension(""), "qcow2");
        Some(Self {
            source: shell_word(&source),
            scratch: shell_word(unused_name(target)?),
            options: format!("--to {}{size}", shell_word(target)),
            inner_format: if is_qcow2 { Format::Qcow2 } else { args.format },
        })
    }

    fn for_foreign(&self, found: Foreign) -> String {
        let Self { source, scratch, options, .. } = self;
        let unpack = |command: String| {
            format!(
                "unpack it with `mkdir {scratch} && {command} && ls {scratch}`, then import each \
                 disk image that it holds"
            )
        };
        if let Some(format) = Format::of(found) {
            return format!("run `bell disk import {source} --format {format} {options}`");
        }
        match found {
            Foreign::Image { driver, .. } => self.convert(driver),
            Foreign::FixedVhd => self.convert("vpc"),
            Foreign::Compressed { program } => {
                let import = self.import_scratch(self.inner_format);
                format!("decompress it first: `{program} -dc < {source} > {scratch} && {import}`")
            }
            Foreign::Tar | Foreign::Ova => {
                unpack(format!("tar -x --no-unquote -f {source} -C {scratch}"))
            }
            Foreign::Zip => unpack(format!("unzip -q {source} -d {scratch}")),
            Foreign::SevenZip => unpack(format!("7z x {source} -o{scratch}")),
            Foreign::VmdkDelta | Foreign::Vma | Foreign::Xml => found.remedy(),
        }
    }

    fn convert(&self, driver: &str) -> String {
        let Self { source, scratch, .. } = self;
        let import = self.import_scratch(Format::Raw);
        format!(
            "convert it first: `qemu-img convert -f {driver} -O raw {source} {scratch} && {import}`"
        )
    }

    /// The command that imports the temporary file `scratch`. Converters and decompressors write to that file rather
    /// than to the target, because they would overwrite an existing disk. `bell disk import` refuses to overwrite one.
    fn import_scratch(&self, format: Format) -> String {
        let Self { scratch, options, .. } = self;
        format!("bell disk import {scratch} --format {format} {options} && rm {scratch}")
    }
}

fn unused_name(target: &Path) -> Option<PathBuf> {
    let name = |number| target.with_added_extension(format!("tmp{number}"));
    (1..1000).map(name).find(|path| path.symlink_metadata().is_err())
}
