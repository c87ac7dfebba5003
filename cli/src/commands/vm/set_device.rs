//! `bell vm disk set` and `bell vm nic set`. The cluster replaces all options of a device, so those that the command
//! omits are either copied from the device, or named as reset.

use bellwether_planner::spelled_out;
use bellwether_proto::v1;
use bellwether_types::text::shell_word;

use super::configure::{conclude, set_hardware};
use super::{get_to, resolve};
use crate::args::{SetDiskArgs, SetNicArgs};
use crate::client::Cluster;
use crate::commands::Session;
use crate::exit::Failure;
use crate::parse::{DiskSource, GivenKeys};

pub async fn disk(
    session: &Session<'_>,
    cluster: &Cluster,
    args: SetDiskArgs,
) -> Result<(), Failure> {
    if matches!(args.disk.device.source, DiskSource::New(_)) {
        return Err(Failure::usage("cannot set the size, storage or image of an existing disk")
            .remedy("identify the disk with name=NAME alone; `bell vm disk resize` grows it"));
    }
    let mut disk = resolve::disk(cluster, &args.disk.device).await?;
    let mut omitted = Omitted { given: &args.disk.keys, keeps: args.keep, resets: Vec::new() };
    let spec = next_spec(cluster, &args.vm).await?;
    if let Some(old) = spec.disks.iter().find(|it| it.path == disk.path) {
        omitted.of_disk(old, &mut disk);
    }
    let hardware = v1::HardwareChanges { set_disks: vec![disk], ..Default::default() };
    let reply = set_hardware(cluster, args.vm, hardware).await?;
    omitted.warn(session);
    conclude(session, cluster, reply).await
}

pub async fn nic(
    session: &Session<'_>,
    cluster: &Cluster,
    args: SetNicArgs,
) -> Result<(), Failure> {
    if !args.keep && !args.nic.keys.has_connection() {
        return Err(Failure::usage("a NIC needs a bridge or a tap device")
            .remedy("give network=NAME, bridge=NAME or tap=NAME, or add --keep to leave the NIC where it is"));
    }
    let mut nic = resolve::nic(cluster, &args.nic.device).await?;
    let mut omitted = Omitted { given: &args.nic.keys, keeps: args.keep, resets: Vec::new() };
    let spec = next_spec(cluster, &args.vm).await?;
    if let Some(old) = spec.nics.iter().find(|it| it.mac == nic.mac) {
        omitted.of_nic(old, &mut nic);
    }
    let hardware = v1::HardwareChanges { set_nics: vec![nic], ..Default::default() };
    let reply = set_hardware(cluster, args.vm, hardware).await?;
    omitted.warn(session);
    conclude(session, cluster, reply).await
}

/// The VM's specification, with the changes that wait for its next stop.
async fn next_spec(cluster: &Cluster, vm: &str) -> Result<v1::VmSpec, Failure> {
    let vm = get_to(cluster, "change", vm).await?;
    Ok(spelled_out(&vm, &vm.next_spec.clone().or(vm.spec.clone()).unwrap_or_default()))
}

struct Omitted<'a> {
    given: &'a GivenKeys,
    keeps: bool,
    /// The options that the device loses, as the command takes them.
    resets: Vec<String>,
}

impl Omitted<'_> {
    /// `written` is the old value as an option of the command.
    fn option<T: PartialEq + Clone>(&mut self, written: &str, old: &T, new: &mut T) {
        let key = written.split_once('=').map_or(written, |(key, _)| key);
        if self.given.contains(key) || *old == *new {
            return;
        }
        if self.keeps {
            new.clone_from(old);
        } else {
            self.resets.push(written.to_owned());
        }
    }

    fn of_disk(&mut self, old: &v1::Disk, new: &mut v1::Disk) {
        // The cluster keeps the slot and the sector size by itself.
        let v1::Disk {
            read_only,
            serial,
            on_error,
            discard,
            mib_s,
            iops,
            burst_ms,
            cache,
            bus,
            path: _,
            format: _,
            slot: _,
            sector_bytes: _,
        } = old;
        self.option("readonly", read_only, &mut new.read_only);
        self.option(&format!("serial={serial}"), serial, &mut new.serial);
        self.option(&format!("on-error={on_error}"), on_error, &mut new.on_error);
        self.option(&format!("discard={discard}"), discard, &mut new.discard);
        self.option(&format!("cache={cache}"), cache, &mut new.cache);
        self.option(&format!("bandwidth={mib_s}M"), mib_s, &mut new.mib_s);
        self.option(&format!("iops={iops}"), iops, &mut new.iops);
        self.option(&format!("bus={bus}"), bus, &mut new.bus);
        // A burst allowance ends with the last limit.
        if !self.keeps || new.mib_s > 0 || new.iops > 0 {
            self.option(&format!("burst-ms={burst_ms}"), burst_ms, &mut new.burst_ms);
        }
    }

    fn of_nic(&mut self, old: &v1::Nic, new: &mut v1::Nic) {
        if !self.given.has_connection() {
            new.bridge.clone_from(&old.bridge);
            new.tap.clone_from(&old.tap);
        }
        // A network decides the VLAN, and a tap device has none.
        if !self.given.contains("network") && !self.given.contains("tap") {
            self.option(&format!("vlan={}", old.vlan), &old.vlan, &mut new.vlan);
        }
        if !self.given.contains("tap") {
            let written = format!("trunk={}", old.trunk.replace(',', "+"));
            self.option(&written, &old.trunk, &mut new.trunk);
        }
        self.option(&format!("bandwidth={}Mbit", old.mbit_s), &old.mbit_s, &mut new.mbit_s);
        self.option(&format!("spoofing={}", old.spoofing), &old.spoofing, &mut new.spoofing);
        self.option("isolated=yes", &old.isolated, &mut new.isolated);
        self.option(&format!("model={}", old.model), &old.model, &mut new.model);
    }

    fn warn(&self, session: &Session<'_>) {
        if !self.resets.is_empty() {
            let lost = self.resets.join(",");
            session.output.warning(&format!(
                "These options were omitted, and so have been reset: {}. With --keep, omitted options stay as they are.",
                shell_word(&lost)
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    /// The disk after the command, and the options that it has lost.
    fn set_disk(old: &str, command: &str, keeps: bool) -> (v1::Disk, String) {
        let given = parse::disk_change(command).unwrap();
        let mut omitted = Omitted { given: &given.keys, keeps, resets: Vec::new() };
        let mut new = given.device.at(String::new());
        omitted.of_disk(&disk_of(old), &mut new);
        (new, omitted.resets.join(","))
    }

    fn disk_of(text: &str) -> v1::Disk {
        parse::disk(text).unwrap().at(String::new())
    }

    fn set_nic(old: &str, command: &str, keeps: bool) -> (v1::Nic, String) {
        let given = parse::nic_change(command).unwrap();
        let mut omitted = Omitted { given: &given.keys, keeps, resets: Vec::new() };
        let mut new = v1::Nic::from(&given.device.spec);
        omitted.of_nic(&nic_of(old), &mut new);
        (new, omitted.resets.join(","))
    }

    fn nic_of(text: &str) -> v1::Nic {
        v1::Nic::from(&parse::nic(text).unwrap().spec)
    }

    #[test]
    fn omitted_options_of_a_disk_are_kept_or_named() {
        let others = "readonly,serial=A,on-error=report,discard=ignore,cache=host,bandwidth=5M,bus=sata,burst-ms=9";
        let (old, command) = (format!("name=d,iops=1,{others}"), "name=d,iops=500");
        assert_eq!(set_disk(&old, command, false), (disk_of(command), others.into()));
        assert_eq!(
            set_disk(&old, command, true),
            (disk_of(&format!("{command},{others}")), String::new())
        );
        let limited = "name=d,bandwidth=5M,burst-ms=9";
        assert_eq!(set_disk(limited, "name=d,bandwidth=0", true).0, disk_of("name=d"));
        assert_eq!(set_disk(limited, "name=d,mib-s=7", true).0.mib_s, 7);
    }

    #[test]
    fn omitted_options_of_a_nic_are_kept_or_named() {
        let others =
            "vlan=7,trunk=10+20-29,bandwidth=10Mbit,spoofing=allow,isolated=yes,model=e1000";
        let old = format!("bridge=br0,{others}");
        assert_eq!(set_nic(&old, "bridge=br1", false), (nic_of("bridge=br1"), others.into()));
        assert_eq!(set_nic(&old, "bridge=br1", true).0, nic_of(&format!("bridge=br1,{others}")));
        assert_eq!(set_nic(&old, "isolated=no", true).0, nic_of(&old.replace("yes", "no")));
        assert_eq!(set_nic(&old, "network=lan", true).0.vlan, 0);
        assert_eq!(set_nic(&old, "trunk=none", true).0.trunk, "");
    }
}
