//! Kept points: standalone copies of disks that hold writes which never reached the other site. They are listed with
//! the kind `unreplicated`. The replica's persistent record does not include them, so a kept point can be deleted while
//! a receiver is running.

use std::path::{Path, PathBuf};

use bellwether_broker::fs;
use bellwether_proto::v1;
use bellwether_types::encryption::KeyId;
use bellwether_volume::{Context, Report, if_found, sync_parent};

use crate::disk::{target, unlink};
use crate::error::Result;
use crate::frame::{self, Writer};
use crate::record::{Point, files_of, key_of, path_of};
use crate::store::{Directory, numbered};

pub const KEPT: &str = "kept";

fn point_path(directory: &Directory, number: u64) -> PathBuf {
    directory.path.join(KEPT).join(format!("{number}.point"))
}

/// Keeps a point that never reached the other site, by making standalone copies of its disks. Each copy is on the same
/// storage as its disk, so that a reflink may be possible.
pub fn create(directory: &Directory, mut point: Point, report: Report) -> Result<()> {
    let default =
        v1::StorageRef { path: directory.storage.display().to_string(), marker: String::new() };
    for (vm, file) in files_of(&point.vms).filter(|(_, file)| file.slot.is_some()) {
        let storage = file.file.as_ref().and_then(|it| it.storage.clone());
        let storage = storage.unwrap_or_else(|| default.clone());
        let name = format!("{}.{}.{}", point.number, vm.vm_id, file.name);
        let name = KeyId::of(path_of(file)).map(|key| key.name(&name)).unwrap_or(name);
        let path =
            Directory::new(Path::new(&storage.path), &directory.id)?.path.join(KEPT).join(name);
        let copy = v1::FileRef { storage: Some(storage), path: path.display().to_string() };
        let source = Some(Path::new(path_of(file)));
        if let Err(error) = bellwether_volume::create(&target(Some(&copy))?, source, 0, report) {
            point.copies.values().for_each(|made| drop(fs::remove_file(&made.path)));
            return Err(error.into());
        }
        point.copies.insert(key_of(vm, file), copy);
    }
    directory.target(&format!("{KEPT}/0"))?.create_directories()?;
    let mut writer = Writer::create(&point_path(directory, point.number))?;
    writer.append(&point, &[])?;
    writer.commit()
}

pub fn find(directory: &Directory, number: u64) -> Result<Option<Point>> {
    frame::first(&point_path(directory, number))
}

/// The numbers of the kept points (standalone copies of disks with unreplicated writes), in ascending order. Points
/// whose deletion was interrupted are included.
pub fn numbers(directory: &Directory) -> Result<Vec<u64>> {
    let found = numbered(&directory.path.join(KEPT))?;
    let points = found.into_iter().filter(|(_, rest, _)| rest == "point" || rest == "deleted");
    Ok(points.map(|(number, ..)| number).collect())
}

/// Deletes a kept point (standalone copies of disks with unreplicated writes), and returns whether it existed.
pub fn delete(directory: &Directory, number: u64) -> Result<bool> {
    let listed = point_path(directory, number);
    // Rename first, so that the point is no longer listed by the time any of its disk copies is removed.
    let path = listed.with_extension("deleted");
    if if_found(fs::rename(&listed, &path).context("rename", &listed))?.is_some() {
        sync_parent(&path)?;
    }
    let Some(point) = frame::first::<Point>(&path)? else { return Ok(false) };
    for copy in point.copies.values() {
        let copy = target(Some(copy))?;
        bellwether_volume::remove(&copy)?;
        let _not_empty = copy.path().parent().map(fs::remove_dir);
    }
    unlink(&path).map(|()| true)
}
