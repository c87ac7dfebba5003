//! The affinity and anti-affinity groups of a VM.

use bellwether_types::Strength;
use bellwether_types::text::excerpt;

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum GroupError {
    #[error("`{}` is not an anti-affinity rule; use GROUP:hard or GROUP:soft", excerpt(.0))]
    NotAnAntiAffinityRule(String),
    #[error("`{}` is not an affinity rule; use GROUP, GROUP:hard or GROUP:soft", excerpt(.0))]
    NotAnAffinityRule(String),
}

/// One entry in a list of groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GroupRule {
    /// The word `none`, which is how an empty list is written.
    NoGroup,
    Member {
        group: String,
        strength: Strength,
    },
}

/// An anti-affinity group and its strength, from `web:hard` or `none`.
pub fn apart(text: &str) -> Result<GroupRule, GroupError> {
    rule(text).ok_or_else(|| GroupError::NotAnAntiAffinityRule(text.to_owned()))
}

/// An affinity group and its strength, from `shop` (which is hard), `shop:soft` or `none`.
pub fn affinity(text: &str) -> Result<GroupRule, GroupError> {
    let whole = if text.contains(':') { text } else { &format!("{text}:hard") };
    rule(whole).ok_or_else(|| GroupError::NotAnAffinityRule(text.to_owned()))
}

fn rule(text: &str) -> Option<GroupRule> {
    if text == "none" {
        return Some(GroupRule::NoGroup);
    }
    let (group, word) = text.split_once(':')?;
    let strength = Strength::from_word(word)?;
    match group {
        "" => None,
        "none" => Some(GroupRule::NoGroup),
        _ => Some(GroupRule::Member { group: group.to_owned(), strength }),
    }
}
