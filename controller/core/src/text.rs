//! Formats the lists in messages.

/// Formats `a, b and 3 more`: joins the `named` items, and counts the rest of the `total`.
pub(crate) fn list_some(
    named: impl Iterator<Item = impl ToString>,
    total: usize,
    separator: &str,
) -> String {
    let named: Vec<_> = named.map(|item| item.to_string()).collect();
    let list = named.join(separator);
    match total.saturating_sub(named.len()) {
        0 => list,
        more => format!("{list} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_list_counts_only_the_omitted_items() {
        assert_eq!(list_some(["a", "b"].iter(), 2, ", "), "a, b");
        assert_eq!(list_some(["a", "b"].iter(), 5, "; "), "a; b and 3 more");
    }
}
