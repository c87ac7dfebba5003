//! Finds the paths of a host's files in a sentence.

const QUOTES: [char; 3] = ['`', '"', '\''];
/// The punctuation that may precede a path. A slash after any other punctuation is part of a URL, a subnet or a unit.
const BEFORE_PATH: [char; 6] = ['(', '[', '{', '=', ',', ':'];
const AFTER_PATH: [char; 7] = [')', ']', '}', ',', ':', ';', '.'];

/// Replaces each absolute path in `text`.
pub(super) fn replace<'a>(text: &str, replacement: impl Fn(&str) -> &'a str) -> String {
    let (mut shown, mut done) = (String::new(), 0);
    for (start, _) in text.match_indices('/') {
        if start < done {
            continue;
        }
        if let Some(path) = path_at(&text[..start], &text[start..]) {
            shown.push_str(&text[done..start]);
            shown.push_str(replacement(path));
            done = start + path.len();
        }
    }
    shown + &text[done..]
}

/// Returns the file path at the start of `rest`, which begins with a slash. `before` is the preceding text. Returns
/// `None` if the slash is part of something else, such as a URL or a subnet.
fn path_at<'a>(before: &str, rest: &'a str) -> Option<&'a str> {
    let last = before.chars().next_back().unwrap_or(' ');
    if QUOTES.contains(&last) {
        return rest.split(last).next().filter(|path| path.len() > 1);
    }
    let is_url = last == ':' && rest.starts_with("//") && !rest.starts_with("///");
    if is_url || !(last.is_whitespace() || BEFORE_PATH.contains(&last)) {
        return None;
    }
    let mut words = rest.split_inclusive(char::is_whitespace);
    let first = words.next()?;
    // A directory's name can contain a space. So unless the first word ends in punctuation, the path continues through
    // the following words that contain a slash.
    let is_open = !first.trim_end().ends_with(AFTER_PATH);
    let others =
        words.take_while(|it| is_open && it.contains('/') && it.starts_with(char::is_alphanumeric));
    let path = rest[..first.len() + others.map(str::len).sum::<usize>()].trim_end();
    let path = path.trim_end_matches(|it| AFTER_PATH.contains(&it) || QUOTES.contains(&it));
    // Require a letter, because text such as `/24` is a subnet's prefix length and not a path.
    if path.contains(char::is_alphabetic) { Some(path) } else { None }
}
