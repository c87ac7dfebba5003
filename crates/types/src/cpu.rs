//! CPU models and compatibility: what a host can expose, what a guest sees, and whether a host can run that guest.
//! CPU features are fixed at boot, so a VM can migrate only to nodes that support all of them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::feature::{self, FEATURES, WORDS, Word};
use crate::states::lowercase_names;

/// The CPU model that a VM sees. The levels are those of the x86-64 psABI.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum CpuModel {
    /// The features shared by all nodes that may run the VM, so that it can migrate to each of them.
    #[default]
    Common,
    /// All features of the node on which the VM boots.
    Host,
    V2,
    V3,
    V4,
}

/// The features that each level adds to the one below it.
const LEVEL_2: &[&str] = &["cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"];
const LEVEL_3: &[&str] =
    &["avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave", "xcr0_avx"];
#[rustfmt::skip]
const LEVEL_4: &[&str] = &[
    "avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl", "xcr0_opmask", "xcr0_zmm_hi256", "xcr0_hi16_zmm",
];
/// Features that need the AVX registers, but belong to none of the levels x86-64-v2 to x86-64-v4.
#[rustfmt::skip]
const WITH_AVX: &[&str] = &[
    "vaes", "vpclmulqdq", "avx_vnni", "avx_ifma", "avx_vnni_int8", "avx_ne_convert", "xop", "fma4", "tbm",
];
/// The name prefixes of features that need the AVX-512 registers, or larger ones.
const WITH_AVX_512: &[&str] =
    &["avx512", "amx", "avx10", "xcr0_opmask", "xcr0_zmm", "xcr0_hi16", "xcr0_xtile"];

lowercase_names!(CpuModel {
    Common => "common", Host => "host",
    V2 => "x86-64-v2", V3 => "x86-64-v3", V4 => "x86-64-v4",
});

impl CpuModel {
    /// The features that a host must have to run this model.
    pub fn required(self) -> Features {
        let levels: &[&[&str]] = match self {
            Self::Common | Self::Host => &[],
            Self::V2 => &[LEVEL_2],
            Self::V3 => &[LEVEL_2, LEVEL_3],
            Self::V4 => &[LEVEL_2, LEVEL_3, LEVEL_4],
        };
        Features::named(|name| levels.iter().any(|level| level.contains(&name)))
    }

    /// The features that this model hides from a guest, even if the hosts have them.
    fn hidden(self) -> Features {
        let is_512 = |name: &str| WITH_AVX_512.iter().any(|start| name.starts_with(start));
        let is_256 =
            |name: &str| (LEVEL_3.contains(&name) && name != "xsave") || WITH_AVX.contains(&name);
        match self {
            Self::Common | Self::Host | Self::V4 => Features::default(),
            Self::V3 => Features::named(is_512),
            Self::V2 => Features::named(|name| is_512(name) || is_256(name)),
        }
    }

    /// The CPU to show to a guest that boots on `host` and must be able to migrate to `others`. Hosts of another
    /// vendor, and hosts that lack the model's required features, are ignored, because they could never run the guest.
    ///
    /// IA32_ARCH_CAPABILITIES lists the immunities that all the hosts have, and the weaknesses that any of them has.
    pub fn intersected<'a>(
        self,
        host: &Processor,
        others: impl Iterator<Item = &'a Processor>,
    ) -> Processor {
        self.combined(host, others, Features::intersection)
    }

    /// Like [`Self::intersected`], but hides IA32_ARCH_CAPABILITIES if the hosts differ in it. For VMMs that can show
    /// only their host's value of that register.
    pub fn shown<'a>(
        self,
        host: &Processor,
        others: impl Iterator<Item = &'a Processor>,
    ) -> Processor {
        self.combined(host, others, Features::common)
    }

    fn combined<'a>(
        self,
        host: &Processor,
        others: impl Iterator<Item = &'a Processor>,
        combine: fn(&Features, &Features) -> Features,
    ) -> Processor {
        let mut shown = host.clone();
        if self == Self::Host {
            return shown;
        }
        let required = self.required();
        let could = |other: &&Processor| {
            other.vendor == host.vendor && required.missing_in(&other.features).is_empty()
        };
        for other in others.filter(could) {
            shown.address_bits = shown.address_bits.min(other.address_bits);
            // Skip the intersection if the features are equal, as they are on most hosts of a cluster.
            if shown.features != other.features {
                shown.features = combine(&shown.features, &other.features);
            }
        }
        shown.features = shown.features.without(&self.hidden());
        shown
    }
}

/// CPU feature bits, as 32-bit words in the order of [`WORDS`]. Later releases may append words. When two sets are
/// compared, a word that only one of them has is ignored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Features(pub Vec<u32>);

impl Features {
    /// The set of the features whose names `is_wanted` accepts.
    fn named(is_wanted: impl Fn(&str) -> bool) -> Self {
        let mut words = vec![0; WORDS.len()];
        for (word, bit, _) in FEATURES.iter().filter(|(_, _, name)| is_wanted(name)) {
            words[*word as usize] |= 1 << bit;
        }
        Self(words)
    }

    /// One feature word; 0 if it is absent.
    pub fn word(&self, word: Word) -> u32 {
        self.0.get(word as usize).copied().unwrap_or(0)
    }

    fn and(&self, other: &Self) -> Self {
        Self(self.0.iter().zip(&other.0).map(|(one, two)| one & two).collect())
    }

    fn weaknesses(&self) -> u32 {
        self.word(Word::ArchCapabilitiesLow) & feature::WEAKNESSES
    }

    fn intersection(&self, other: &Self) -> Self {
        let mut both = self.and(other);
        if let Some(word) = both.0.get_mut(Word::ArchCapabilitiesLow as usize) {
            *word |= self.weaknesses() | other.weaknesses();
        }
        both
    }

    fn common(&self, other: &Self) -> Self {
        let mut both = self.and(other);
        let promises = [Word::ArchCapabilitiesLow, Word::ArchCapabilitiesHigh];
        if promises.into_iter().any(|word| self.word(word) != other.word(word))
            && let Some(word) = both.0.get_mut(Word::Leaf7Edx as usize)
        {
            *word &= !feature::ARCH_CAPABILITIES;
        }
        both
    }

    fn without(&self, others: &Self) -> Self {
        let other = |index: usize| others.0.get(index).copied().unwrap_or(0);
        Self(self.0.iter().enumerate().map(|(index, word)| word & !other(index)).collect())
    }

    /// The names of the features in this set that `host` lacks.
    pub fn missing_in(&self, host: &Self) -> Vec<String> {
        if self == host {
            return Vec::new();
        }
        let has_promises = self.word(Word::Leaf7Edx) & feature::ARCH_CAPABILITIES != 0;
        let compared = |index: &usize| has_promises || !feature::is_promise(*index);
        let missing = self.0.iter().zip(&host.0).map(|(wanted, have)| wanted & !have).enumerate();
        // Skip words without missing bits early. Nearly all words have none, and this runs for every node at each start
        // of a VM.
        let missing = missing.filter(|(index, bits)| *bits != 0 && compared(index));
        missing.flat_map(|(index, bits)| feature::names(index, bits)).collect()
    }
}

/// The CPU that a host's KVM can expose to guests, or that one guest sees.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Processor {
    /// The CPUID vendor string, such as `GenuineIntel`.
    pub vendor: String,
    pub features: Features,
    /// The physical address width, in bits.
    pub address_bits: u32,
    /// The frequency of the time stamp counter (TSC); 0 if unknown.
    pub tsc_khz: u32,
    /// Whether the host supports TSC scaling.
    pub scales_tsc: bool,
}

/// The largest tolerated difference in TSC frequency, in thousandths. A guest's timers are off by the same ratio,
/// which is harmless up to this limit. Identical hosts also measure slightly different frequencies.
const TSC_PERMILLE_MAX: u32 = 50;

impl Processor {
    /// What a guest with this CPU needs of its host. The host need not have the weaknesses that the guest was told of.
    pub fn needed(&self) -> Cow<'_, Self> {
        let mut needed = Cow::Borrowed(self);
        if self.features.weaknesses() != 0 {
            needed.to_mut().features.0[Word::ArchCapabilitiesLow as usize] &= !feature::WEAKNESSES;
        }
        needed
    }

    /// Why this host cannot run a guest whose CPU is `guest`; `None` if it can. The text continues a sentence that
    /// starts with the host's name.
    pub fn refusal(&self, guest: &Self) -> Option<String> {
        if self.vendor != guest.vendor {
            let (ours, theirs) = (&self.vendor, &guest.vendor);
            return Some(format!(
                "has the CPU vendor {ours}, but the guest was started on {theirs}"
            ));
        }
        let missing = guest.features.missing_in(&self.features);
        if !missing.is_empty() {
            return Some(format!("lacks CPU features of the guest: {}", listed(&missing)));
        }
        if self.address_bits < guest.address_bits {
            let (ours, theirs) = (self.address_bits, guest.address_bits);
            return Some(format!(
                "has physical addresses of {ours} bits, but the guest needs {theirs}"
            ));
        }
        let (ours, theirs) = (self.tsc_khz, guest.tsc_khz);
        (Self::is_other_pace(ours, theirs) && !self.scales_tsc).then(|| {
            let (ours, theirs) = (ours / 1_000, theirs / 1_000);
            format!(
                "has a TSC frequency of {ours} MHz and cannot scale it to the guest's {theirs} MHz"
            )
        })
    }

    /// Whether the TSC frequencies differ so much that the guest needs TSC scaling. 0 matches any frequency.
    pub fn is_other_pace(host_khz: u32, guest_khz: u32) -> bool {
        let off = u64::from(host_khz.abs_diff(guest_khz)) * 1_000;
        host_khz > 0 && guest_khz > 0 && off > u64::from(guest_khz) * u64::from(TSC_PERMILLE_MAX)
    }

    /// Why this host cannot boot a guest with this CPU model; `None` if it can. The text continues a sentence that
    /// starts with the host's name.
    pub fn lacks(&self, model: CpuModel) -> Option<String> {
        let missing = model.required().missing_in(&self.features);
        (!missing.is_empty()).then(|| format!("lacks {} required by {model}", listed(&missing)))
    }

    /// The highest x86-64 level that this CPU supports, or `x86-64` for the baseline.
    pub fn level(&self) -> &'static str {
        let levels = [CpuModel::V4, CpuModel::V3, CpuModel::V2];
        levels
            .into_iter()
            .find(|level| self.lacks(*level).is_none())
            .map_or("x86-64", CpuModel::as_str)
    }
}

/// Joins the first few names, and counts the rest.
fn listed(names: &[String]) -> String {
    const NAMED_MAX: usize = 6;
    let first = names[..names.len().min(NAMED_MAX)].join(", ");
    match names.len().saturating_sub(NAMED_MAX) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host of this level, with `more` features.
    fn host(level: CpuModel, more: &[&str]) -> Processor {
        let required = level.required();
        let more = Features::named(|name| more.contains(&name));
        let words = required.0.iter().zip(&more.0).map(|(one, two)| one | two);
        Processor {
            vendor: "GenuineIntel".into(),
            features: Features(words.collect()),
            address_bits: 46,
            tsc_khz: 2_400_000,
            scales_tsc: false,
        }
    }

    #[test]
    fn every_feature_of_a_level_is_known_by_name() {
        for (model, count) in [(CpuModel::V2, 7), (CpuModel::V3, 17), (CpuModel::V4, 25)] {
            let bits: u32 = model.required().0.iter().map(|word| word.count_ones()).sum();
            assert_eq!(bits, count, "{model}");
            assert_eq!(CpuModel::from_word(model.as_str()), Some(model));
        }
        assert_eq!(CpuModel::from_word("x86-64-v1"), None);
    }

    #[test]
    fn a_guest_sees_the_features_common_to_all_hosts_that_could_run_it() {
        let (new, old) = (host(CpuModel::V4, &["pcid", "aes"]), host(CpuModel::V2, &["aes"]));
        let guest = CpuModel::Common.shown(&new, [&new, &old].into_iter());
        assert_eq!(guest.features, old.features);
        assert_eq!((old.refusal(&guest), new.refusal(&guest)), (None, None));
        // A host that could not run the guest anyway does not reduce the guest's features.
        let guest = CpuModel::V3.shown(&new, [&new, &old].into_iter());
        assert_eq!((guest.level(), new.refusal(&guest)), ("x86-64-v3", None));
        assert!(Features::named(|name| name == "pcid").missing_in(&guest.features).is_empty());
        assert!(
            old.refusal(&guest)
                .unwrap()
                .starts_with("lacks CPU features of the guest: fma, pcid, movbe")
        );
        assert_eq!(CpuModel::Host.shown(&new, [&old].into_iter()), new);
    }

    #[test]
    fn a_refusal_names_what_the_host_lacks() {
        let (new, old) = (host(CpuModel::V4, &[]), host(CpuModel::V3, &[]));
        assert_eq!(
            old.lacks(CpuModel::V4).unwrap(),
            "lacks avx512f, avx512dq, avx512cd, avx512bw, avx512vl, xcr0_opmask and 2 more required by x86-64-v4"
        );
        assert!(old.refusal(&new).unwrap().contains("avx512f"));
        let other = Processor { vendor: "AuthenticAMD".into(), ..new.clone() };
        assert!(other.refusal(&new).unwrap().contains("GenuineIntel"));
        let narrow = Processor { address_bits: 39, ..new.clone() };
        assert!(narrow.refusal(&new).unwrap().contains("39 bits"));
    }

    #[test]
    fn another_tsc_frequency_is_scaled_or_refused() {
        let guest = host(CpuModel::V2, &[]);
        let at = |tsc_khz, scales_tsc| Processor { tsc_khz, scales_tsc, ..guest.clone() };
        assert_eq!(at(2_401_000, false).refusal(&guest), None);
        assert_eq!(at(3_000_000, true).refusal(&guest), None);
        assert!(at(3_000_000, false).refusal(&guest).unwrap().contains("3000 MHz"));
        assert_eq!(at(0, false).refusal(&guest), None);
    }

    fn arch(low: u32) -> Processor {
        let mut host = host(CpuModel::V2, &["arch_capabilities"]);
        host.features.0[Word::ArchCapabilitiesLow as usize] = low;
        host
    }

    #[test]
    fn a_guest_is_told_of_common_immunities_and_of_every_weakness() {
        let (rsba, rrsba) = (1 << 2, 1 << 19);
        let hosts = [arch(0b10_0011 | rsba), arch(0b1011 | rrsba), arch(0b11)];
        let guest = CpuModel::Common.intersected(&hosts[0], hosts.iter());
        assert_eq!(guest, arch(0b11 | rsba | rrsba));
        assert!(hosts.iter().all(|host| host.refusal(&guest.needed()).is_none()));
        assert!(arch(0b01).refusal(&guest.needed()).is_some());
    }

    #[test]
    fn arch_capabilities_are_exposed_unchanged_or_hidden() {
        let (safe, safer) = (arch(0b01), arch(0b11));
        assert_eq!(safer.refusal(&safe), None);
        assert!(safe.refusal(&safer).is_some());
        let guest = CpuModel::Common.shown(&safer, [&safe].into_iter());
        assert_eq!(guest.features.word(Word::Leaf7Edx) & feature::ARCH_CAPABILITIES, 0);
        assert_eq!(safe.refusal(&guest), None);
    }
}
