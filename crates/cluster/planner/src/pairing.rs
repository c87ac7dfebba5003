//! Decides which of a VM's devices each wanted device stands for.

/// Whether a wanted device can be this existing one.
pub type Rule<W, E> = fn(wanted: &W, existing: &E, position: usize) -> bool;

/// For each wanted device, the position of the first existing one that matches it and has no partner yet. A rule is
/// tried for all wanted devices before the next rule is.
pub fn pair_up<W, E>(wanted: &[W], existing: &[E], rules: &[Rule<W, E>]) -> Vec<Option<usize>> {
    let mut partners = vec![None; wanted.len()];
    for rule in rules {
        for (index, device) in wanted.iter().enumerate() {
            if partners[index].is_none() {
                let mut free = unpaired(&partners, existing.len()).into_iter();
                partners[index] = free.find(|&at| rule(device, &existing[at], at));
            }
        }
    }
    partners
}

/// The positions of those of `count` existing devices that are no wanted device's partner.
pub fn unpaired(partners: &[Option<usize>], count: usize) -> Vec<usize> {
    (0..count).filter(|&position| !partners.contains(&Some(position))).collect()
}
