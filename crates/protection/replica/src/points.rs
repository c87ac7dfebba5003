//! Lists and selects recovery points, without a lock.

use bellwether_broker::fs;
use bellwether_proto::v1;

use crate::error::{Error, Result};
use crate::journal::point_path;
use crate::record::{CONSISTENCIES, Point, Record, rank};
use crate::store::Directory;
use crate::{frame, kept};

/// The points of a replica at one moment.
pub struct Points {
    pub(crate) directory: Directory,
    /// A copy of the replica's record. Its recovery points are removed if they are not valid in the generation that the
    /// caller asked about.
    pub(crate) record: Record,
    /// Whether the replica's stored `Record` shows this site as the owner in a later generation than the one that the
    /// caller asked about.
    pub(crate) is_taken_over: bool,
}

impl Points {
    pub fn read(replica: Option<&v1::ReplicaRef>) -> Result<Self> {
        let (directory, generation) = Directory::of(replica)?;
        let mut record = directory.read()?;
        // Ownership alternates between the two sites with each generation, so this site is the replica in every second
        // generation. The points in `record` are therefore valid only if this site wrote it as the replica, in a
        // generation that differs from `generation` by an even number.
        let is_replica =
            |record: &Record| !record.is_owner && record.generation % 2 == generation % 2;
        if is_replica(&record) {
            record = directory.read_checked()?;
        }
        if !is_replica(&record) || record.is_stale(generation) {
            record.drop_points();
        }
        let is_taken_over = record.is_taken_over(generation);
        Ok(Self { directory, record, is_taken_over })
    }

    /// Lists the points, oldest first.
    pub fn list(&self) -> Result<Vec<v1::RecoveryPoint>> {
        let mut listed = Vec::new();
        for point in self.journal() {
            listed.push(summary(&self.directory, &point?));
        }
        for number in kept::numbers(&self.directory)? {
            if let Some(point) = kept::find(&self.directory, number)? {
                listed.push(summary(&self.directory, &point));
            }
        }
        listed.sort_by_key(|it| it.number);
        Ok(listed)
    }

    /// Returns the selected point, with its paths and its summary.
    pub fn choose(&self, choice: &v1::PointChoice) -> Result<v1::ReplicaPoint> {
        if self.is_taken_over {
            return Err(Error::Refused(format!(
                "this site has already taken the VMs over, so their disks are no replica. If the cluster was \
                 recovered since, run `bell replication disable NAME --force` here, which keeps the disks, and create \
                 the VMs again from them: {}",
                Vec::from_iter(self.record.own.keys().map(String::as_str)).join(", ")
            )));
        }
        self.find(choice).map(|point| restored(&self.directory, &point))
    }

    pub(crate) fn find(&self, choice: &v1::PointChoice) -> Result<Point> {
        let matches = |point: &Point| {
            (choice.at_ms == 0 || point.at_ms <= choice.at_ms)
                && (!choice.frozen || lowest_rank(point) > 0)
        };
        let found = match choice.number {
            // A newer point from a clock that was behind must not stand in for the date that the caller asks for.
            0 if choice.at_ms != 0 => {
                let mut points = self.journal().collect::<Result<Vec<_>>>()?;
                points.retain(matches);
                points.into_iter().max_by_key(|point| (point.at_ms, point.number))
            }
            0 => self.journal().find(|point| point.as_ref().map_or(true, matches)).transpose()?,
            number => match self.in_journal(number)? {
                None => kept::find(&self.directory, number)?,
                found => found,
            },
        };
        if let Some(point) = found
            && matches(&point)
        {
            return Ok(point);
        }
        let text = if self.record.newest.is_none() && choice.number == 0 {
            "the replica has no recovery point; `bell replication status` shows its first copy"
        } else {
            "the replica has no such recovery point; `bell replication points` lists them"
        };
        Err(Error::NotFound(text.into()))
    }

    /// The journal's points, newest first. The sequence stops before the first point that is damaged, or that a
    /// receiver has just removed from the journal.
    fn journal(&self) -> impl Iterator<Item = Result<Point>> {
        let newest = self.record.newest.as_ref().map_or(0, |it| it.number);
        (self.record.oldest..=newest).rev().map_while(|number| match self.in_journal(number) {
            Err(Error::Damaged(_)) => None,
            found => found.transpose(),
        })
    }

    fn in_journal(&self, number: u64) -> Result<Option<Point>> {
        let record = &self.record;
        let Some(newest) = &record.newest else { return Ok(None) };
        for point in [Some(newest), record.previous()].into_iter().flatten() {
            if point.number == number {
                return Ok(Some(point.clone()));
            }
        }
        if !(record.oldest..newest.number).contains(&number) {
            return Ok(None);
        }
        frame::first(&point_path(&self.directory, number))
    }
}

pub fn restored(directory: &Directory, point: &Point) -> v1::ReplicaPoint {
    let summary = Some(summary(directory, point));
    v1::ReplicaPoint { number: point.number, vms: point.vms.clone(), attempt: 0, summary }
}

fn lowest_rank(point: &Point) -> usize {
    point.vms.iter().map(|vm| rank(&vm.consistency)).min().unwrap_or(0)
}

fn summary(directory: &Directory, point: &Point) -> v1::RecoveryPoint {
    let copies = point.copies.values().filter_map(|copy| fs::stat(&copy.path).ok());
    let (kind, bytes) = if point.copies.is_empty() {
        ("journal", fs::stat(point_path(directory, point.number)).map_or(0, |it| it.bytes))
    } else {
        ("unreplicated", copies.map(|it| it.allocated_bytes).sum())
    };
    v1::RecoveryPoint {
        number: point.number,
        at_ms: point.at_ms,
        until_ms: point.until_ms,
        consistency: CONSISTENCIES[lowest_rank(point)].into(),
        kind: kind.into(),
        bytes,
    }
}
