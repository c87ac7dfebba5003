use std::path::Path;

use bellwether_types::RestartPolicy;
use clap::Parser;

use super::*;
use crate::args::{Cli, Command, VmCommand};

fn create(line: &str) -> CreateArgs {
    let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
    match cli.command {
        Command::Vm(VmCommand::Create(args)) => *args,
        other => panic!("{other:?}"),
    }
}

#[test]
fn options_make_a_specification() {
    let args = create(
        "bell vm create web --memory 256M --kernel /k --disk path=/d,format=raw,readonly \
         --owner n1 --owner 2 --priority 5 --restart never --cmdline --tick=5 --apart web:hard \
         --initrd /i --nic bridge=br0,mac=02:00:5e:10:00:01",
    );
    let draft = draft(&args).unwrap();
    assert_eq!((draft.spec.memory_mib, draft.spec.vcpus, draft.spec.priority), (256, 1, 5));
    assert!(draft.disks[0].spec.read_only);
    assert_eq!(draft.spec.restart, RestartPolicy::Never);
    assert_eq!(draft.spec.cmdline, "--tick=5");
    assert_eq!(draft.spec.initrd, Some("/i".into()));
    assert_eq!(draft.nics[0].spec, "bridge=br0,mac=02:00:5e:10:00:01".parse().unwrap());
    assert_eq!(draft.owners, ["n1", "2"]);
    assert_eq!(draft.rules.anti_affinity.unwrap().groups["web"], "hard");
}

#[test]
fn every_setting_of_a_pc_selects_that_machine_type() {
    let plain = "bell vm create web --memory 512M --disk size=1G";
    assert!(!draft(&create(plain)).unwrap().spec.options.hardware.is_pc());
    for setting in [
        "--firmware uefi",
        "--display vga",
        "--cdrom debian",
        "--boot-order network,disk",
        "--tpm",
        "--hyperv",
        "--disk size=1G,bus=sata",
        "--image debian --disk-bus sata",
        "--nic network=lan,model=e1000",
    ] {
        let line = format!("{plain} {setting}");
        assert!(draft(&create(&line)).unwrap().spec.options.hardware.is_pc(), "{setting}");
        let refused = draft(&create(&format!("{line} --machine virt-1"))).unwrap_err();
        assert!(refused.message.contains("needs the machine type pc-1"), "{}", refused.message);
    }
}

#[test]
fn cd_avoids_a_slot_that_a_disk_names() {
    let line = "bell vm create web --memory 512M --disk size=1G,slot=1 --cdrom /a.iso";
    assert_eq!(draft(&create(line)).unwrap().cds()[0].1.options.slot, Some(0));
}

#[test]
fn a_disk_boots_without_a_kernel() {
    let disk = "bell vm create web --memory 512M --disk path=/d,format=raw";
    assert_eq!(draft(&create(disk)).unwrap().spec.kernel, None);
    let refused = draft(&create(&format!("{disk} --cmdline quiet"))).unwrap_err();
    assert!(refused.message.contains("requires a kernel"), "{}", refused.message);
}

#[test]
fn toml_and_json_files_are_read_and_options_override_them() {
    let dir = tempfile::tempdir().unwrap();
    let (toml, json) = (dir.path().join("w.toml"), dir.path().join("w.json"));
    std::fs::write(
        &toml,
        "name = 'web'\nmemory = '1G'\nkernel = '/k'\npossible_owners = ['n1', 2]\n\
         restarts = '3/10m'\nanti_affinity = { web = 'soft' }\nstart_after = ['db']\n\
         preferred_owners = [2, 'n1']\nfailback = '22-6'\n\
         arbiter = 'lease'\npre_copy = 'give-up'\ndowntime_ms = 20\n\
         [[disks]]\npath = '/d'\nformat = 'raw'\n[[nics]]\nbridge = 'br0'\n",
    )
    .unwrap();
    let same = r#"{"name":"web","memory_mib":1024,"kernel":"/k","possible_owners":["n1",2],
        "restarts":"3/10m","anti_affinity":{"web":"soft"},"start_after":["db"],
        "preferred_owners":[2,"n1"],"failback":"22-6",
        "arbiter":"lease","pre_copy":"give-up","downtime_ms":20,
        "initrd":"","nics":[{"bridge":"br0","mac":""}],
        "disks":[{"path":"/d","format":"raw"}]}"#;
    std::fs::write(&json, same).unwrap();
    let from = |path: &Path, rest: &str| {
        draft(&create(&format!("bell vm create -f {} {rest}", path.display())))
    };
    assert_eq!(from(&toml, "").unwrap(), from(&json, "").unwrap());
    let draft = from(&toml, "other --memory 2G --after none --downtime-ms 9").unwrap();
    assert_eq!(draft.arbiter, Some(Arbiter::Lease));
    assert_eq!((&*draft.rules.pre_copy, draft.rules.downtime_ms), ("give-up", Some(9)));
    assert_eq!(draft.rules.restart_limit.unwrap().period_s, 600);
    assert_eq!(draft.rules.preferred_owners.unwrap().nodes, ["2", "n1"]);
    assert_eq!(draft.rules.start_after.unwrap().vms, [""; 0], "the option goes before");
    assert_eq!((draft.spec.name.as_str(), draft.spec.memory_mib), ("other", 2048));
    assert_eq!(draft.owners, ["n1", "2"]);
}

#[test]
fn errors_name_the_invalid_setting() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("w.toml");
    for (text, word) in [
        ("colour = 1", "colour"),
        ("name = 'web'\nkernel = '/k'", "memory is missing"),
        ("name = 'web'\nmemory = '2M'", "nothing to boot from"),
        ("name = 'web'\nmemory = '0M'\nkernel = '/k'", "greater than 0"),
        ("name = 'web'\nmemory = '3M'\nkernel = '/k'", "multiple of 2"),
        ("name = 'web'\nmemory = '2M'\nkernel = 'k'", "absolute"),
        ("name = 'web'\nmemory = '2M'\nkernel = '/k'\ncpu = 'i386'", "x86-64-v2"),
        ("name = 'web'\nmemory = '2M'\nkernel = '/k'\nfailback = 'soon'", "22-6"),
        ("name = 'web'\nmemory = '2M'\nmemory_mib = 2\nkernel = '/k'", "both"),
        (
            "name = 'web'\nmemory = '2M'\nkernel = '/k'\ndisks = [{path='/d', format='qcow2'}]",
            "qcow2",
        ),
    ] {
        std::fs::write(&path, text).unwrap();
        let failure = draft(&create(&format!("bell vm create -f {}", path.display()))).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message.contains(word), "{word}: {}", failure.message);
    }
    let unknown = owner_numbers(&["n9".into()], &[]).unwrap_err();
    assert_eq!(unknown.exit, Exit::NotFound);
}

#[test]
fn a_file_with_managed_disks_and_networks_equals_the_options() {
    let dir = tempfile::tempdir().unwrap();
    let (path, script) = (dir.path().join("w.toml"), dir.path().join("boot.sh"));
    std::fs::write(&script, "#!/bin/sh\n").unwrap();
    let text = "name = 'web'\nimage = 'debian'\ndisk_size = '20G'\nstorage = 'fast'\n\
        tags = { tier = 'web' }\ndescription = 'Shop'\nheartbeat_restart = '1m'\n\
        cpu_weight = 200\ncpu_limit = '150%'\n\
        disks = [{ size = '1G', storage = 'slow', serial = 'DATA' }, { name = 'old', read_only = true }]\n\
        nics = [{ network = 'lan', mbit_s = 10 }]\n\
        [cloud_init]\nuser = 'ops'\nuser_data_file = 'boot.sh'\naddress = '192.0.2.9/24'\ndns = ['192.0.2.1']\n";
    std::fs::write(&path, text).unwrap();
    let options = format!(
        "bell vm create web --image debian --disk-size 20G --storage fast --tag tier=web \
         --description Shop --heartbeat-restart 60s --disk size=1G,storage=slow,serial=DATA \
         --disk name=old,readonly --nic network=lan,mbit-s=10 --user ops --user-data {} \
         --address 192.0.2.9/24 --dns 192.0.2.1 --cpu-weight 200 --cpu-limit 150%",
        script.display()
    );
    let from_file = draft(&create(&format!("bell vm create -f {}", path.display()))).unwrap();
    assert_eq!(from_file, draft(&create(&options)).unwrap());
    let storages: Vec<_> = from_file.new_disks().into_iter().map(|disk| disk.storage).collect();
    assert_eq!(storages, ["fast", "slow"]);
    assert_eq!(from_file.spec.memory_mib, 1024);
}

#[test]
fn an_option_that_would_have_no_effect_is_refused() {
    for (options, word) in [
        ("--memory 1G --kernel /k --disk-size 2G", "--image"),
        ("--memory 1G --kernel /k --storage fast", "no new disk"),
        ("--image debian --gateway 192.0.2.1", "--address"),
        ("--image debian --address 192.0.2.9/24 --gateway 2001:db8::1", "IP version"),
        ("--image debian --disk name=a --disk name=a", "twice"),
    ] {
        let failure = draft(&create(&format!("bell vm create web {options}"))).unwrap_err();
        assert!(format!("{failure:?}").contains(word), "{options}: {failure:?}");
    }
}

#[test]
fn a_file_takes_every_setting() {
    use bellwether_types::vm::settings::{Group, Shape};
    for setting in table::ALL {
        let value = match setting.kind.shape {
            Shape::Switch => (setting.example == "on").to_string(),
            _ => format!("'{}'", setting.example),
        };
        let section = if setting.group == Group::Pc { "hardware." } else { "" };
        let file = bellwether_input::from_toml(&format!("{section}{} = {value}", setting.name));
        let given = given_settings(&CreateArgs::default(), &file.unwrap()).unwrap();
        assert_eq!(given.get(setting), setting.parse(setting.example).ok().as_ref());
    }
}

#[test]
fn an_empty_max_memory_leaves_max_memory_mib_in_effect() {
    for (max_memory, expected) in [("", "2G"), ("4G", "4G")] {
        let text = format!("max_memory = '{max_memory}'\nmax_memory_mib = 2048");
        let file = bellwether_input::from_toml(&text).unwrap();
        let given = given_settings(&CreateArgs::default(), &file).unwrap();
        assert_eq!(given.get(&table::MAX_MEMORY), table::MAX_MEMORY.parse(expected).ok().as_ref());
    }
}

#[test]
fn an_unknown_key_is_refused_with_its_position_and_the_known_keys() {
    let refused =
        bellwether_input::from_toml::<SpecFile>("vcpus = 2\ncpu_limt = 1\n").err().unwrap();
    for part in ["line 2", "unknown field `cpu_limt`", "name", "cpu_limit"] {
        assert!(refused.to_string().contains(part), "{refused}");
    }
}

#[test]
fn an_empty_or_contradicted_smbios_uuid_is_refused() {
    let given = |text: &str| {
        let file: SpecFile = bellwether_input::from_toml(text).unwrap();
        given_settings(&CreateArgs::default(), &file)
    };
    for text in ["smbios_uuid = ''", "settings = { smbios_uuid = '' }"] {
        assert!(given(text).unwrap_err().message.contains("is not a UUID"), "{text}");
    }
    let uuid = table::SMBIOS_UUID.example;
    let both = |other: &str| format!("smbios_uuid = '{uuid}'\nsettings.smbios_uuid = '{other}'");
    assert!(given(&both("default")).unwrap_err().message.contains("different values"));
    assert!(given(&both(&uuid.to_uppercase())).is_ok());
}
