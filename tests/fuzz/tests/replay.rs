//! Runs each target on its seeds, its corpus and the inputs that once failed.
#![allow(clippy::unwrap_used, reason = "a test may panic")]
#![allow(clippy::print_stderr, reason = "the last line names the input that failed")]

#[allow(dead_code)]
#[path = "../src/pack.rs"]
mod pack;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, panic};

use bellwether_test_support::own_network::in_a_network_of_its_own;

/// Set by the panic hook, because a panic in a device's thread or in a task would not fail the test by itself.
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

fn replay(name: &str) {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        HAS_PANICKED.store(true, Ordering::SeqCst);
        report(info);
    }));
    let mut target = bellwether_fuzz::target(name);
    for (index, seed) in target.seeds().iter().enumerate() {
        assert!(seed.len() <= pack::INPUT_BYTES_MAX, "seed {index} is too long");
        assert!(target.run(seed), "seed {index} is refused");
    }
    let home = Path::new(env!("CARGO_MANIFEST_DIR"));
    let corpus = fs::read(home.join("corpus").join(name)).unwrap();
    for (index, input) in pack::unpack(&corpus).unwrap().into_iter().enumerate() {
        eprintln!("input {index} of the corpus");
        target.run(input);
    }
    for entry in fs::read_dir(home.join("regressions").join(name)).into_iter().flatten() {
        let path = entry.unwrap().path();
        eprintln!("{}", path.display());
        target.run(&fs::read(path).unwrap());
    }
    assert!(!HAS_PANICKED.load(Ordering::SeqCst), "another thread has panicked");
}

macro_rules! replay {
    ($($target:ident),*) => {$(
        #[test]
        fn $target() {
            super::replay(&stringify!($target).replace('_', "-"));
        }
    )*};
}

mod files_and_answers {
    replay!(
        ahci,
        backup,
        batches,
        change_set,
        chipset,
        fw_cfg,
        guest_agent,
        kernel,
        qcow2,
        rfb,
        source_vm,
        state_file,
        thin_map,
        tpm,
        vga,
        vhdx,
        vmdk
    );
}

mod legacy_devices {
    replay!(e1000, ps2, uhci);
}

mod on_kvm {
    replay!(balloon, block, device_state, flash, pci, ports, rng, vsock);

    #[test]
    fn net() {
        super::in_a_network_of_its_own("on_kvm::net", || super::replay(bellwether_fuzz::NET));
    }
}
