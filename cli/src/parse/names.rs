//! Names, tags and pairs of them.

use bellwether_types::text::excerpt;

/// The length limit for names. It is that of a host name; the cluster's own names have lower limits.
const NAME_BYTES_MAX: usize = 253;
const VOLUME_NAME_BYTES_MAX: usize = 80;

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum NameError {
    #[error("`{}` is not a name; give 1 to {NAME_BYTES_MAX} bytes", excerpt(.0))]
    Length(String),
    #[error(
        "use up to {VOLUME_NAME_BYTES_MAX} letters, digits, hyphens, underscores and dots, starting with a letter or \
         digit"
    )]
    NotAVolumeName,
    #[error("`{}` has no key; write it like tier=web", excerpt(.0))]
    NoKey(String),
    #[error("`{}` has no value; write KEY=VALUE", excerpt(.0))]
    NoValue(String),
    #[error("`{}` is not a key; leave out `=` and the value", excerpt(.0))]
    UnexpectedValue(String),
    #[error("`{}` is not a mapping; write THEIRS=OURS, or THEIRS= to remove one", excerpt(.0))]
    NotAMapping(String),
    #[error("`{}` is not a mapping; write FROM=TO, such as `VM Network=lan`", excerpt(.0))]
    NotANetworkMapping(String),
}

/// The name of something in the cluster or the guest, which the cluster validates. It must not be empty, because the
/// API would interpret that as the default.
pub fn name(text: &str) -> Result<String, NameError> {
    if !(1..=NAME_BYTES_MAX).contains(&text.len()) {
        return Err(NameError::Length(text.to_owned()));
    }
    Ok(text.to_owned())
}

/// Checks the name of a disk or image by the cluster's rule, so that a bad name is refused before a long import.
pub fn volume_name(text: &str) -> Result<String, NameError> {
    let is_valid = text.len() <= VOLUME_NAME_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it));
    if !is_valid {
        return Err(NameError::NotAVolumeName);
    }
    Ok(text.to_owned())
}

/// A tag from `KEY=VALUE`, or from `KEY`, whose value is empty.
pub fn tag(text: &str) -> Result<(String, String), NameError> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        return Err(NameError::NoKey(text.to_owned()));
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// `KEY` or `KEY=VALUE`, to select VMs with.
pub fn tag_filter(text: &str) -> Result<String, NameError> {
    tag(text)?;
    Ok(text.to_owned())
}

/// The key of a tag or value that is to be removed.
pub fn key(text: &str) -> Result<String, NameError> {
    if text.contains('=') {
        return Err(NameError::UnexpectedValue(text.to_owned()));
    }
    name(text)
}

/// A pair from `KEY=VALUE`.
pub fn key_value(text: &str) -> Result<(String, String), NameError> {
    if !text.contains('=') {
        return Err(NameError::NoValue(text.to_owned()));
    }
    tag(text)
}

/// Parses a mapping from a name at the other site to a name at this site. An empty second name removes the mapping.
pub fn mapping(text: &str) -> Result<(String, String), NameError> {
    key_value(text).map_err(|_| NameError::NotAMapping(text.to_owned()))
}

/// Parses a mapping from another product's network to one here. Only the first name may contain `=`.
pub fn network_mapping(text: &str) -> Result<(String, String), NameError> {
    match text.rsplit_once('=') {
        Some((from, to)) if !from.is_empty() && !to.is_empty() => Ok((from.into(), to.into())),
        _ => Err(NameError::NotANetworkMapping(text.to_owned())),
    }
}
