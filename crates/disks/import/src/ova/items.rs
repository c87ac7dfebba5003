//! The hardware items and properties of an OVF descriptor, for one of its configurations (DSP0243, 9.8).

use bellwether_types::text::excerpt;
use roxmltree::Node;

use super::error::DescriptorError;
use super::ovf::{CPU, MEMORY, all, attribute, field, resource};

/// The configurations that an appliance offers, such as `small` and `large`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Configurations {
    pub offered: Vec<String>,
    /// The chosen configuration; `None` if the appliance offers none.
    pub chosen: Option<String>,
}

impl Configurations {
    /// Chooses the wanted configuration, or else the default one, or else the first.
    pub(super) fn choose(
        root: Node<'_, '_>,
        wanted: Option<&str>,
    ) -> Result<Self, DescriptorError> {
        let nodes = Vec::from_iter(
            all(root, "DeploymentOptionSection").flat_map(|it| all(it, "Configuration")),
        );
        let mut offered = Vec::new();
        for node in &nodes {
            if let Some(id) = attribute(*node, "id") {
                offered.push(id.to_owned());
            }
        }
        if let Some(wanted) = wanted {
            let wanted = wanted.to_owned();
            if offered.is_empty() {
                return Err(DescriptorError::NoConfigurations { wanted });
            }
            if !offered.contains(&wanted) {
                return Err(DescriptorError::UnknownConfiguration { wanted, offered });
            }
            return Ok(Self { offered, chosen: Some(wanted) });
        }
        let default =
            nodes.iter().find(|it| matches!(attribute(**it, "default"), Some("true" | "1")));
        let chosen = match default.and_then(|it| attribute(*it, "id")) {
            Some(id) => Some(id.to_owned()),
            None => offered.first().cloned(),
        };
        Ok(Self { offered, chosen })
    }

    /// A message that names the chosen configuration, if there was a choice.
    pub fn note(&self) -> Option<String> {
        if self.offered.len() < 2 {
            return None;
        }
        let chosen = excerpt(self.chosen.as_ref()?);
        let offered = list(&self.offered);
        Some(format!("the VM gets the configuration `{chosen}`; --configuration takes {offered}"))
    }

    fn includes(&self, node: Node<'_, '_>) -> bool {
        let is_chosen = |id| Some(id) == self.chosen.as_deref();
        attribute(node, "configuration").is_none_or(|ids| ids.split_whitespace().any(is_chosen))
    }

    /// The hardware items, except those that only give the minimum or maximum of a resource.
    pub(super) fn items<'a>(&self, system: Node<'a, 'a>) -> Vec<Item<'a>> {
        let Some(section) = all(system, "VirtualHardwareSection").next() else { return Vec::new() };
        let mut items = Vec::<Item<'a>>::new();
        for node in section.children() {
            let is_bound = !matches!(attribute(node, "bound"), None | Some("normal"));
            if !node.is_element() || !self.includes(node) || is_bound {
                continue;
            }
            match items.iter_mut().find(|item| item.is_continued_by(node)) {
                Some(item) => item.0.push(node),
                None => items.push(Item(vec![node])),
            }
        }
        items
    }

    /// The value of a property. `key` is either plain, such as `size`, or qualified with the product's class and
    /// instance, such as `a.size.1`.
    pub(super) fn property<'a>(&self, root: Node<'a, 'a>, key: &str) -> Option<&'a str> {
        let property = all(root, "Property").find(|property| has_key(*property, key))?;
        let value = all(property, "Value").filter(|value| self.includes(*value)).last();
        attribute(value.unwrap_or(property), "value")
    }
}

fn has_key(property: Node<'_, '_>, key: &str) -> bool {
    let plain = attribute(property, "key");
    if plain == Some(key) {
        return true;
    }
    let of_product = |name| attribute(property.parent()?, name).filter(|it| !it.is_empty());
    let parts = [of_product("class"), plain, of_product("instance")];
    Vec::from_iter(parts.into_iter().flatten()).join(".") == key
}

pub(super) fn list(ids: &[impl AsRef<str>]) -> String {
    Vec::from_iter(ids.iter().map(|id| format!("`{}`", excerpt(id.as_ref())))).join(", ")
}

/// One device or resource of an OVF descriptor. Several XML elements may describe it together.
pub(super) struct Item<'a>(Vec<Node<'a, 'a>>);

impl<'a> Item<'a> {
    /// The value of a field. An XML element that applies to the chosen OVF configuration overrides one without a
    /// `configuration` attribute. Otherwise a later element overrides an earlier one.
    pub fn field(&self, name: &str) -> Option<&'a str> {
        let values = self.0.iter().filter_map(|node| Some((*node, field(*node, name)?)));
        values.max_by_key(|(node, _)| is_specific(*node)).map(|(_, value)| value)
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    pub fn resource_type(&self) -> Option<u64> {
        self.number("ResourceType")
    }

    pub fn has_subtype(&self, part: &str) -> bool {
        self.field("ResourceSubType").is_some_and(|name| name.to_ascii_lowercase().contains(part))
    }

    /// The `Disk` or `File` in this drive. A drive may also be empty, or name a device of the host.
    pub fn medium<'b>(&self, root: Node<'b, 'b>) -> Option<Node<'b, 'b>> {
        resource(root, self.field("HostResource")?)
    }

    /// The position in `items` of this device's controller.
    pub fn parent(&self, items: &[Self]) -> Option<usize> {
        let parent = self.field("Parent")?;
        items.iter().position(|it| it.field("InstanceID") == Some(parent))
    }

    /// Whether `node` describes the same device as this item. An equal `InstanceID` is not enough: hand-written
    /// descriptors can repeat one by mistake, and merging two disks would lose one. So `node` or one of this item's XML
    /// elements must also have a `configuration` attribute.
    fn is_continued_by(&self, node: Node<'_, '_>) -> bool {
        let kind = field(node, "ResourceType").and_then(|it| it.parse().ok());
        let has_same_id =
            field(node, "InstanceID").is_some_and(|id| self.field("InstanceID") == Some(id));
        let is_override =
            has_same_id && (is_specific(node) || self.0.iter().copied().any(is_specific));
        match kind {
            Some(CPU | MEMORY) => kind == self.resource_type(),
            Some(_) => is_override && kind == self.resource_type(),
            None => is_override,
        }
    }
}

fn is_specific(node: Node<'_, '_>) -> bool {
    attribute(node, "configuration").is_some()
}
