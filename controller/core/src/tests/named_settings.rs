//! A named setting, such as the SMBIOS UUID, in a cluster whose nodes are not all upgraded.

use bellwether_types::NodeId;
use bellwether_types::vm::settings::{Assignment, Holder, Setting};

use super::catalog::assert_refused;
use super::pc::{change, cluster, creation, run, spec};
use crate::vm::hardware::needs::{Need, unmet};
use crate::{HardwareChange, Outcome, TaskKind};

#[test]
fn a_vm_with_a_named_setting_runs_only_with_an_upgraded_agent_and_vmm() {
    for setting in Setting::named() {
        let (agent, vmm) = (setting.agent_capability(), setting.vmm_capability());
        let mut model = cluster(&[&[&agent], &[&vmm], &[&agent, &vmm]]);
        let mut spec = spec("web");
        spec.set_setting(setting, &setting.parse(setting.example).unwrap());
        let (vm, creation) = creation(&model, spec.clone());
        assert_eq!(creation.min_version(), setting.version);
        assert_eq!(model.apply(creation), Outcome::Done);
        run(&mut model, vm, TaskKind::Start);
        assert_eq!(model.state.vms[&vm].runs_on(), Some(NodeId(3)));
        // An older node would also drop the setting from a VM that migrates to it.
        for node in [NodeId(1), NodeId(2)] {
            assert_eq!(
                unmet(&spec, false, &model.state.nodes[&node]),
                Some(Need::Setting(setting))
            );
        }
        assert_eq!(model.state.unmet_needs().len(), 2);
    }
}

#[test]
fn a_named_setting_is_refused_if_every_node_is_older() {
    for setting in Setting::named() {
        let remedy = format!("cannot set the {}; upgrade it", setting.label);
        let mut model = cluster(&[&[], &[]]);
        let mut with_setting = spec("new");
        with_setting.set_setting(setting, &setting.parse(setting.example).unwrap());
        let (_, refused) = creation(&model, with_setting);
        assert_refused(model.apply(refused), &remedy);

        let (vm, plain) = creation(&model, spec("web"));
        assert_eq!(model.apply(plain), Outcome::Done);
        let set =
            HardwareChange::Setting(Assignment::named(setting.name, setting.example).unwrap());
        assert_refused(change(&mut model, vm, vec![set.clone()]), &remedy);
        run(&mut model, vm, TaskKind::Start);
        assert_refused(change(&mut model, vm, vec![set]), &remedy);
    }
}
