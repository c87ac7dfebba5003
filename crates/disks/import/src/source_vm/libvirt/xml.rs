//! Finds elements of a domain by their local names.

use roxmltree::Node;

pub(super) type Element<'a> = Node<'a, 'a>;

pub(super) fn name(element: Element<'_>) -> &str {
    element.tag_name().name()
}

pub(super) fn elements(parent: Element<'_>) -> impl Iterator<Item = Element<'_>> {
    parent.children().filter(Node::is_element)
}

/// The elements at a path such as `devices/disk`. Only the last step may match several.
pub(super) fn all<'a>(parent: Element<'a>, path: &str) -> Vec<Element<'a>> {
    let (parent, last) = match path.rsplit_once('/') {
        Some((above, last)) => (find(parent, above), last),
        None => (Some(parent), path),
    };
    let children = parent.into_iter().flat_map(elements);
    children.filter(|child| name(*child) == last).collect()
}

/// The first element at a path such as `os/type`.
pub(super) fn find<'a>(parent: Element<'a>, path: &str) -> Option<Element<'a>> {
    let mut element = parent;
    for step in path.split('/') {
        element = elements(element).find(|child| name(*child) == step)?;
    }
    Some(element)
}

pub(super) fn text<'a>(parent: Element<'a>, path: &str) -> Option<&'a str> {
    Some(find(parent, path)?.text()?.trim())
}

pub(super) fn attribute<'a>(parent: Element<'a>, path: &str, name: &str) -> Option<&'a str> {
    find(parent, path)?.attribute(name)
}

/// The place of a device in the boot order, if it has its own.
pub(super) fn boot_order(device: Element<'_>) -> Option<u32> {
    attribute(device, "boot", "order")?.parse().ok()
}
