//! The libFuzzer program. `BELLWETHER_FUZZ_TARGET` names the target. If `BELLWETHER_FUZZ_SEEDS` names a directory,
//! the target's seeds are written there first.
#![no_main]
#![forbid(unsafe_code)]

use std::cell::RefCell;
use std::path::Path;
use std::{env, fs};

use bellwether_fuzz::{NET, Target};
use bellwether_test_support::own_network::move_to_a_network_of_its_own;

thread_local! {
    static TARGET: RefCell<Option<Box<dyn Target>>> = RefCell::default();
}

fn start() {
    let name = env::var("BELLWETHER_FUZZ_TARGET").expect("set BELLWETHER_FUZZ_TARGET");
    if name == NET {
        move_to_a_network_of_its_own();
    }
    let target = bellwether_fuzz::target(&name);
    if let Some(directory) = env::var_os("BELLWETHER_FUZZ_SEEDS") {
        for (index, seed) in target.seeds().iter().enumerate() {
            let path = Path::new(&directory).join(format!("seed-{index}"));
            fs::write(path, seed).expect("write a seed");
        }
    }
    TARGET.set(Some(target));
}

libfuzzer_sys::fuzz_target!(init: start(), |input: &[u8]| {
    TARGET.with_borrow_mut(|target| target.as_mut().expect("it has started").run(input));
});
