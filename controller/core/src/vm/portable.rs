//! The portable form of a VM: its operator's settings, without its runtime state (ADR 0053).
//!
//! ```text
//!   Vm --of--> PortableVm --for_purpose--> PortableVm --into_vm--> Vm
//!                 |    ^
//!                 v    |
//!       the record in a backup or a replica
//! ```
//!
//! The table of settings says which copies keep a plain setting. For the rest, every destructuring pattern here names
//! all fields, so that a new field does not compile until someone has decided whether copies keep it. The table "What
//! copies keep" in `docs/reference/vm-specification.md` shows the decisions.

use core::net::Ipv4Addr;
use std::collections::BTreeMap;

use bellwether_types::network::FirewallRule;
pub use bellwether_types::vm::settings::Purpose;
use bellwether_types::vm::settings::{Effect, Holder, Setting, Values, table};
use bellwether_types::vm::{Spec, VmSpec};
use bellwether_types::{Arbiter, Mac, VmId, VmRules};

use super::hardware::{self, HardwareChange};
use super::monitor::Monitor;
use super::profile::{Attachment, Profile, Quarantine};
use crate::network::PortForward;
use crate::placement::affinity::Groups;
use crate::state::{State, Vm};

#[derive(Clone, PartialEq, Debug)]
pub struct PortableVm {
    pub spec: Spec,
    /// Changes that wait for the VM's next stop.
    pub changes: Vec<HardwareChange>,
    pub rules: VmRules,
    pub affinity: Groups,
    pub arbiter: Arbiter,
    pub tags: BTreeMap<String, String>,
    pub values: BTreeMap<String, String>,
    pub monitor: Option<Monitor>,
    /// The plain settings that a [`Profile`] holds.
    pub profile_settings: Values,
    /// One for each of `spec.nics`.
    pub nics: Vec<NicSettings>,
    pub forwards: Vec<Forward>,
    pub quarantine: Option<Quarantine>,
    pub pool: String,
    /// Only a switchover keeps the generation ID. Every other copy begins a new generation when it is
    /// committed.
    pub generation_seed: u64,
}

/// A NIC's settings outside the VM's specification.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NicSettings {
    /// The MAC address that the guest knows, even if the specification derives it from the VM's ID.
    pub mac: Mac,
    /// The NIC's named network; empty for none.
    pub network: String,
    pub address: Option<Ipv4Addr>,
    pub firewall: Vec<FirewallRule>,
}

/// A port that is forwarded to the VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Forward {
    pub network: String,
    pub is_udp: bool,
    pub port: u16,
    pub to_port: u16,
}

impl PortableVm {
    pub fn of(state: &State, vm: &Vm) -> Self {
        #[rustfmt::skip]
        let Vm {
            id, spec, rules, arbiter, changes, profile,
            // Runtime state: where and how the VM runs.
            desired: _, paused: _, epoch: _, place: _, task: _, last_proof: _, pending: _, failures: _, retry_at: _,
            changed_at: _, restarts: _, halted: _, placed: _, to_place: _, wait: _, dirtying: _, quick_reboots: _,
            standby: _, unprotected: _,
            // These fields describe the VM's memory and checkpoints, which are not part of a portable form.
            shown: _, to_show: _, needs: _, checkpoints: _, untouched: _,
        } = vm;
        #[rustfmt::skip]
        let Profile {
            tags, values, quarantine, pool, affinity, generation_seed, monitor,
            // These fields are plain settings.
            description: _, heartbeat_restart_s: _, cpu_weight: _, cpu_limit_percent: _, fault_tolerance: _,
            // These fields are read separately, for each NIC.
            attachments: _, firewalls: _,
            // These fields describe the VM's files in this cluster.
            invalid_copies: _,
            checkpoints: _, reverting: _, checkpoint_reserve_bytes: _, last_backups: _, backup_error: _, restoring: _,
            seed_before_revert: _, restore_test: _,
            disk_move: _,
            // A copy of a test's VM is not deleted with it.
            test_task: _,
            // These fields only record which events were raised.
            heartbeat_lost: _, thaw_overdue: _, application: _,
        } = profile;
        let nic = |mac: Mac| NicSettings {
            mac,
            network: profile.attachment(mac).map(|it| it.network.clone()).unwrap_or_default(),
            address: profile.attachment(mac).and_then(|it| it.address),
            firewall: profile.firewall(mac).to_vec(),
        };
        Self {
            spec: spec.clone(),
            changes: changes.clone(),
            rules: rules.clone(),
            affinity: affinity.clone(),
            arbiter: *arbiter,
            tags: tags.clone(),
            values: values.clone(),
            profile_settings: profile.setting_values(),
            nics: hardware::addresses(vm).into_iter().map(nic).collect(),
            forwards: state.forwards_to(*id),
            quarantine: quarantine.clone(),
            pool: pool.clone(),
            generation_seed: *generation_seed,
            monitor: monitor.clone(),
        }
    }

    /// Removes the settings that a copy for this purpose does not keep.
    pub fn for_purpose(self, purpose: Purpose) -> Self {
        self.with_plain_settings_for(purpose).with_other_settings_for(purpose)
    }

    /// Resets the plain settings that a copy for this purpose does not keep.
    pub fn with_plain_settings_for(mut self, purpose: Purpose) -> Self {
        let mut defaults = Values::default();
        for setting in table::ALL.iter().filter(|it| !it.kept_by.contains(&purpose)) {
            defaults.insert(setting, setting.default_value());
        }
        self.spec.take_settings(&mut defaults);
        self.rules.take_settings(&mut defaults);
        self.arbiter.take_settings(&mut defaults);
        self.profile_settings.extend(defaults);
        self
    }

    /// Removes the addresses, lists and maps that a copy for this purpose does not keep.
    pub fn with_other_settings_for(self, purpose: Purpose) -> Self {
        fn only_if<T: Default>(is_kept: bool, value: T) -> T {
            if is_kept { value } else { T::default() }
        }
        #[rustfmt::skip]
        let Self {
            mut spec, changes, rules, affinity, arbiter, tags, values, profile_settings, mut nics, forwards,
            quarantine, pool, generation_seed, monitor,
        } = self;
        let is_new_guest = matches!(purpose, Purpose::Clone | Purpose::RestoreAs);
        let is_production = purpose != Purpose::Test;
        for (nic, settings) in spec.nics.iter_mut().zip(&mut nics) {
            nic.mac = only_if(!is_new_guest, Some(settings.mac));
            settings.address = only_if(!is_new_guest, settings.address);
        }
        let rules = VmRules {
            preferred_owners: only_if(is_production, rules.preferred_owners),
            anti_affinity: only_if(is_production, rules.anti_affinity),
            start_after: only_if(is_production, rules.start_after),
            ..rules
        };
        Self {
            spec,
            changes: only_if(purpose == Purpose::Replica, changes),
            rules,
            affinity: only_if(is_production, affinity),
            arbiter,
            tags: only_if(is_production, tags),
            monitor: only_if(is_production, monitor),
            values,
            profile_settings,
            nics,
            // Only a restore of the same VM keeps the forwarded ports: a port can belong to only one VM, and one site
            // must not open ports at another site.
            forwards: only_if(purpose == Purpose::Restore, forwards),
            quarantine,
            // Only a clone keeps the pool. In another cluster, or at a later time, the same name may belong to someone
            // else's pool. A deleted VM gets its pool from `State::pool_of_deleted`.
            pool: only_if(purpose == Purpose::Clone, pool),
            generation_seed,
        }
    }

    /// Builds a new VM from the portable form. Also returns the ports to forward once the VM exists.
    pub fn into_vm(self, id: VmId) -> (Vm, Vec<Forward>) {
        #[rustfmt::skip]
        let Self {
            spec, changes, rules, affinity, arbiter, tags, values, mut profile_settings, nics, forwards, quarantine,
            pool, generation_seed, monitor,
        } = self;
        #[rustfmt::skip]
        let mut profile = Profile {
            tags, values, quarantine, pool, affinity, generation_seed, monitor, ..Profile::default()
        };
        profile.take_settings(&mut profile_settings);
        let mut vm = Vm { arbiter, changes, profile, ..Vm::new(id, spec, rules, 0) };
        for (mac, nic) in hardware::addresses(&vm).into_iter().zip(nics) {
            let NicSettings { mac: _, network, address, firewall } = nic;
            if !network.is_empty() {
                vm.profile.attachments.push(Attachment { mac, network, address });
            }
            if !firewall.is_empty() {
                vm.profile.firewalls.push((mac, firewall));
            }
        }
        vm.profile.firewalls.sort_by_key(|(mac, _)| *mac);
        (vm, forwards)
    }
}

impl Vm {
    /// An earlier specification, such as that of a checkpoint, with the VM's current name, placement settings and
    /// live named settings. Everything outside the specification stays current too.
    pub fn spec_of(&self, then: &Spec) -> Spec {
        #[rustfmt::skip]
        let VmSpec {
            name, possible_owners, priority, restart,
            // These fields keep their earlier values, because the guest's memory depends on them.
            vcpus: _, memory_mib: _, kernel: _, initrd: _, cmdline: _, disks: _, nics: _, options: _,
        } = self.spec.base.clone();
        let mut spec =
            then.clone().map(|it| VmSpec { name, possible_owners, priority, restart, ..it });
        for setting in Setting::named().filter(|it| it.effect == Effect::Live) {
            spec.set_setting(setting, &self.spec.ext.settings.get_or_default(setting));
        }
        spec
    }
}

impl HardwareChange {
    /// Whether this pending change stays valid at another site. A change that names a file or a bridge of this site
    /// does not, nor does one that may need an NVRAM disk.
    pub fn is_portable(&self) -> bool {
        match self {
            Self::MemoryMib(_) | Self::Vcpus(_) | Self::Cmdline(_) | Self::Cpu(_) => true,
            Self::Arbiter(_) | Self::OemStrings(_) | Self::RemoveNic(_) => true,
            Self::Display(_) | Self::Hyperv(_) | Self::BootOrder(_) => true,
            Self::Kernel(_) | Self::Initrd(_) | Self::AddNic(_) | Self::SetNic(_) => false,
            Self::AddDisk(_) | Self::SetDisk(_) | Self::RemoveDisk(_) => false,
            Self::Firmware(_) | Self::Tpm(_) | Self::AddLargeDisk(_) => false,
            Self::SecureBoot(_) | Self::UpdateFirmware => false,
            Self::Machine(_) | Self::Revision(_) | Self::MaxVcpus(_) | Self::MaxMemoryMib(_) => {
                true
            }
            Self::Setting(_) => true,
            // A balloon target applies at once, so it is never pending.
            Self::MemoryTarget(_) => false,
        }
    }
}

impl State {
    fn forwards_to(&self, vm: VmId) -> Vec<Forward> {
        let mut forwards = Vec::new();
        for (name, network) in &self.catalog.networks {
            let all = network.overlay.iter().flat_map(|overlay| &overlay.forwards);
            for &PortForward { is_udp, port, to_port, vm: _ } in all.filter(|it| it.vm == vm) {
                forwards.push(Forward { network: name.clone(), is_udp, port, to_port });
            }
        }
        forwards
    }

    /// Drops those placement rules of a copied VM that contradict the rules of this cluster's VMs. Returns a note for
    /// each dropped rule. An anti-affinity group wins over an affinity group, because anti-affinity protects
    /// availability.
    pub fn drop_conflicting_rules(&self, vm: &mut Vm) -> Vec<String> {
        let mut notes = Vec::new();
        for (group, strength) in std::mem::take(&mut vm.profile.affinity) {
            vm.profile.affinity.insert(group.clone(), strength);
            if self.check_affinity(vm).is_err() {
                vm.profile.affinity.remove(&group);
                notes.push(format!(
                    "it is not in affinity group {group}, which is full or would contradict anti-affinity or \
                     possible owners"
                ));
            }
        }
        for other in std::mem::take(&mut vm.rules.start_after) {
            vm.rules.start_after.insert(other);
            if self.cycle(vm.id, &vm.rules).is_some() {
                vm.rules.start_after.remove(&other);
                let other = self.vm_name(other);
                notes.push(format!("it does not start after VM {other}, which starts after it"));
            }
        }
        notes
    }
}
