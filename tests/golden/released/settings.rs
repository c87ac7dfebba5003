//! Reads the settings files of each release, with every key that it documented.

use bellwether_agent::config::AgentConfig;
use bellwether_controller::ControllerConfig;
use bellwether_fencer::config::FencerConfig;

use crate::golden;

#[test]
fn settings_with_every_documented_key_are_read() {
    for release in ["9f4eb5a", "8eba4d6d", "6b261094"] {
        let directory = golden(release).join("settings");
        let controller = ControllerConfig::load(&directory).unwrap();
        assert_eq!(
            (controller.timing.lease_ms, controller.watchdog.unwrap().wait_ms),
            (3_000, 10_000)
        );
        let agent = AgentConfig::load(Some(&directory.join("agent.toml"))).unwrap();
        assert_eq!((agent.memory_mib, agent.handover_after_ms), (Some(8_192), 30_000));
    }
    for release in ["8eba4d6d", "6b261094"] {
        let fencer = FencerConfig::load(&golden(release).join("settings/fencer.toml")).unwrap();
        assert_eq!((fencer.watchdog_s, fencer.priority), (5, 50));
    }
}
