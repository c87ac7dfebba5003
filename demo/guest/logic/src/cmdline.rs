//! The parameters: `key=value` words of the kernel command line, and of the `rate` command.

/// The guest's parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Params {
    pub tick_ms: u64,
    /// The minimum interval between printed tick lines; 0 prints every tick. Unless it is 0, a gap of more than two
    /// tick intervals is reported in a `pause` line.
    pub tick_quiet_ms: u64,
    pub mem_mib: u64,
    pub dirty_mib_s: u64,
    pub verify_mib_s: u64,
    pub journal_ms: u64,
    pub journal_sectors: u64,
    /// Random writes per second to the part of the disk after the journal.
    pub load_iops: u64,
    pub seed: u64,
    /// The percentage of the remaining RAM that is filled with data once, to enlarge the saved state.
    pub fill: u64,
    /// The number of CPUs. It is accepted but has no effect, because the guest starts only the boot CPU.
    pub cpus: u64,
    /// Whether to run the guest agent.
    pub agent: u64,
    /// The watchdog's timeout; 0 leaves it off.
    pub watchdog_ms: u64,
    /// The balloon driver's mode: 1 returns memory on request, and 2 sends free page hints during a pre-copy.
    pub balloon: u64,
    /// The NIC driver's mode: 1 acknowledges announce requests, and 2 answers echo requests.
    pub net: u64,
    /// The index of the disk and of the NIC to use, from 0.
    pub device: u64,
    /// The host's vsock port to connect to; 0 disables vsock.
    pub vsock: u64,
    /// 1 runs only the load generator, and 0 runs the guest normally.
    pub bench: u64,
    pub power_off_on_fatal: bool,
}

impl Default for Params {
    fn default() -> Self {
        Self {
            tick_ms: 10,
            tick_quiet_ms: 0,
            mem_mib: 16,
            dirty_mib_s: 8,
            verify_mib_s: 64,
            journal_ms: 50,
            journal_sectors: 8192,
            load_iops: 0,
            seed: 1,
            fill: 0,
            cpus: 1,
            agent: 0,
            watchdog_ms: 0,
            balloon: 0,
            net: 0,
            device: 0,
            vsock: 0,
            bench: 0,
            power_off_on_fatal: false,
        }
    }
}

/// Why a word of the command line was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    Unknown,
    Value,
}

impl Params {
    /// Parses every word, and calls `refused` for each invalid one.
    pub fn parse<'a>(cmdline: &'a str, mut refused: impl FnMut(&'a str, Refused)) -> Self {
        let mut params = Self::default();
        for word in cmdline.split_ascii_whitespace() {
            if let Err(why) = params.set(word) {
                refused(word, why);
            }
        }
        params
    }

    /// Applies one `key=value`. On an error nothing is changed.
    pub fn set(&mut self, word: &str) -> Result<(), Refused> {
        let (key, value) = word.split_once('=').ok_or(Refused::Unknown)?;
        if key == "on_fatal" {
            self.power_off_on_fatal = match value {
                "halt" => false,
                "poweroff" => true,
                _ => return Err(Refused::Value),
            };
            return Ok(());
        }
        let (field, range) = self.number(key).ok_or(Refused::Unknown)?;
        let number = parse_u64(value).filter(|n| range.contains(n)).ok_or(Refused::Value)?;
        *field = number;
        Ok(())
    }

    fn number(&mut self, key: &str) -> Option<(&mut u64, core::ops::RangeInclusive<u64>)> {
        const MINUTE_MS: u64 = 60_000;
        const MIB_MAX: u64 = 1 << 24;
        Some(match key {
            "tick_ms" => (&mut self.tick_ms, 1..=MINUTE_MS),
            "tick_quiet_ms" => (&mut self.tick_quiet_ms, 0..=MINUTE_MS),
            "mem_mib" => (&mut self.mem_mib, 0..=MIB_MAX),
            "dirty_mib_s" => (&mut self.dirty_mib_s, 0..=MIB_MAX),
            "verify_mib_s" => (&mut self.verify_mib_s, 0..=MIB_MAX),
            "journal_ms" => (&mut self.journal_ms, 0..=MINUTE_MS),
            "journal_sectors" => (&mut self.journal_sectors, 1..=1 << 40),
            "load_iops" => (&mut self.load_iops, 0..=1_000_000),
            "seed" => (&mut self.seed, 0..=u64::MAX),
            "fill" => (&mut self.fill, 0..=100),
            "agent" => (&mut self.agent, 0..=1),
            "watchdog_ms" => (&mut self.watchdog_ms, 0..=MINUTE_MS),
            "balloon" => (&mut self.balloon, 0..=2),
            "net" => (&mut self.net, 0..=2),
            "device" => (&mut self.device, 0..=31),
            "vsock" => (&mut self.vsock, 0..=0xffff),
            "bench" => (&mut self.bench, 0..=1),
            "cpus" => (&mut self.cpus, 1..=1024),
            _ => return None,
        })
    }
}

fn parse_u64(text: &str) -> Option<u64> {
    match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    }
}
