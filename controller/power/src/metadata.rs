//! Parses a fence agent's XML metadata (the `metadata` action), and validates settings against it.

use std::collections::BTreeSet;

use roxmltree::Node;
use serde::Serialize;

use crate::parameters::{Parameters, boolean};

/// The size limit for metadata. The largest in fence-agents is 20 KiB.
const XML_MAX: usize = 1 << 20;
/// The actions that power fencing needs.
const NEEDED: [&str; 2] = ["off", "status"];
/// With this flag, a fence agent reports the status `off` for a plug that it cannot find.
const MISSING_AS_OFF: &str = "missing_as_off";

/// A fence agent's description of itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Metadata {
    pub name: String,
    pub about: String,
    pub parameters: Vec<Parameter>,
    pub actions: BTreeSet<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Parameter {
    pub name: String,
    pub about: String,
    pub required: bool,
    pub deprecated: bool,
    /// The older parameter name that this one replaces. The agent accepts both.
    pub obsoletes: Option<String>,
    pub kind: Kind,
    pub default: Option<String>,
}

/// The type of a parameter's value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Text,
    Boolean,
    /// An integer, or a number of seconds.
    Number,
    OneOf(Vec<String>),
}

/// Why metadata cannot be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MetadataError {
    #[error("its metadata is too large ({0} bytes)")]
    TooLong(usize),
    #[error("its metadata is not valid XML: {0}")]
    Xml(String),
    #[error("its metadata has no <{0}> element, so it is not a fence agent")]
    Missing(&'static str),
}

/// A problem with the settings.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Problem {
    #[error(
        "`{agent}` has no action `{action}`, which is required to prove that a host is powered off"
    )]
    NoAction { agent: String, action: &'static str },
    #[error("`{agent}` has no parameter `{name}`{}", hint.as_ref().map(|it| format!("; do you mean `{it}`?")).unwrap_or_default())]
    Unknown { agent: String, name: String, hint: Option<String> },
    #[error("`{agent}` needs `{name}`: {about}")]
    Missing { agent: String, name: String, about: String },
    #[error("`{name}` of `{agent}` takes {expected}")]
    Value { agent: String, name: String, expected: String },
    #[error(
        "`{agent}` always reports a plug that it cannot find as off, and ignores `{name} = false`; \
         check the plug's name and remove `{name}`, or use another agent"
    )]
    AlwaysOn { agent: String, name: String },
    #[error("`action` is chosen by the cluster; leave it out")]
    Action,
    #[error("parameter `{name}` contains a line break, or has `=` in its name")]
    Broken { name: String },
}

impl Metadata {
    /// Parses the output of an agent's `metadata` action.
    pub fn parse(xml: &str) -> Result<Self, MetadataError> {
        if xml.len() > XML_MAX {
            return Err(MetadataError::TooLong(xml.len()));
        }
        let document = roxmltree::Document::parse(xml.trim())
            .map_err(|error| MetadataError::Xml(error.to_string()))?;
        let agent = document.root_element();
        if !agent.has_tag_name("resource-agent") {
            return Err(MetadataError::Missing("resource-agent"));
        }
        let parameter_list =
            child(agent, "parameters").ok_or(MetadataError::Missing("parameters"))?;
        let action_list = child(agent, "actions").ok_or(MetadataError::Missing("actions"))?;
        let mut parameters = Vec::new();
        for node in parameter_list.children() {
            if node.has_tag_name("parameter")
                && let Some(parameter) = Parameter::read(&node)
            {
                parameters.push(parameter);
            }
        }
        Ok(Self {
            name: agent.attribute("name").unwrap_or_default().to_owned(),
            about: agent.attribute("shortdesc").unwrap_or_default().to_owned(),
            parameters,
            actions: attribute_of_children(action_list, "action", "name").into_iter().collect(),
        })
    }

    /// Returns every problem that prevents these settings from powering a host off and proving it.
    pub fn check(&self, settings: &Parameters) -> Vec<Problem> {
        let mut problems = Vec::new();
        for action in NEEDED {
            if !self.actions.contains(action) {
                problems.push(Problem::NoAction { agent: self.name.clone(), action });
            }
        }
        if let Some(name) = settings.broken() {
            problems.push(Problem::Broken { name: name.to_owned() });
        }
        for name in settings.names() {
            problems.extend(self.check_one(name, settings));
        }
        for parameter in &self.parameters {
            if parameter.required
                && parameter.default.is_none()
                && !self.is_given(parameter, settings)
            {
                problems.push(Problem::Missing {
                    agent: self.name.clone(),
                    name: parameter.name.clone(),
                    about: parameter.about.clone(),
                });
            }
        }
        problems
    }

    /// Removes the flags that are set to false and are off by default.
    ///
    /// The fence agents' library stores `name=0` like any other value, and most agents only test whether a flag is
    /// present. Sending `name=0` would therefore turn the flag on.
    ///
    /// A flag that is on by default is kept, because it is present anyway. Sending `0` is the only way to turn such a
    /// flag off, and works with the agents that read the value (`lanplus` of `fence_ilo4`, `ssl` of `fence_zvmip`).
    pub(crate) fn omit_unset_flags(&self, settings: &mut Parameters) {
        let is_off_by_default = |it: &Parameter| it.kind == Kind::Boolean && !it.is_on_by_default();
        settings.retain(|name, value| {
            boolean(value) != Some(false) || !self.find(name).is_some_and(is_off_by_default)
        });
    }

    fn check_one(&self, name: &str, settings: &Parameters) -> Option<Problem> {
        let agent = self.name.clone();
        if name == "action" || name == "option" {
            return Some(Problem::Action);
        }
        let Some(parameter) = self.find(name) else {
            let hint = self.nearest(name);
            return Some(Problem::Unknown { agent, name: name.to_owned(), hint });
        };
        let value = settings.get(name).unwrap_or_default();
        if alike(name, MISSING_AS_OFF)
            && parameter.is_on_by_default()
            && boolean(&value) == Some(false)
        {
            return Some(Problem::AlwaysOn { agent, name: name.to_owned() });
        }
        let expected = parameter.kind.refuses(&value)?;
        Some(Problem::Value { agent, name: name.to_owned(), expected })
    }

    /// Looks up a parameter. Like the fence agents, it treats `-` and `_` in names as equal.
    fn find(&self, name: &str) -> Option<&Parameter> {
        self.parameters.iter().find(|parameter| alike(&parameter.name, name))
    }

    /// Whether the parameter is set under its own name, an older name or a newer one.
    fn is_given(&self, parameter: &Parameter, settings: &Parameters) -> bool {
        if is_set(settings, &parameter.name) {
            return true;
        }
        if let Some(older) = &parameter.obsoletes
            && is_set(settings, older)
        {
            return true;
        }
        for newer in &self.parameters {
            if newer.obsoletes.as_ref() == Some(&parameter.name) && is_set(settings, &newer.name) {
                return true;
            }
        }
        false
    }

    /// Suggests a parameter for an unknown `name`: one of the two names must be a substring of the other.
    fn nearest(&self, name: &str) -> Option<String> {
        for parameter in &self.parameters {
            if parameter.name.contains(name) || name.contains(&parameter.name) {
                return Some(parameter.name.clone());
            }
        }
        None
    }
}

fn is_set(settings: &Parameters, name: &str) -> bool {
    settings.names().any(|given| alike(given, name))
}

fn child<'a, 'input>(node: Node<'a, 'input>, tag: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(tag))
}

/// The values of one attribute, from the children with this tag that have it.
fn attribute_of_children(node: Node<'_, '_>, tag: &str, attribute: &str) -> Vec<String> {
    let mut values = Vec::new();
    for child in node.children() {
        if child.has_tag_name(tag)
            && let Some(value) = child.attribute(attribute)
        {
            values.push(value.to_owned());
        }
    }
    values
}

fn alike(one: &str, other: &str) -> bool {
    one.replace('-', "_") == other.replace('-', "_")
}

impl Parameter {
    fn is_on_by_default(&self) -> bool {
        self.default.as_deref().and_then(boolean) == Some(true)
    }

    fn read(node: &Node<'_, '_>) -> Option<Self> {
        let content = child(*node, "content");
        let about = child(*node, "shortdesc").and_then(|node| node.text()).unwrap_or_default();
        Some(Self {
            name: node.attribute("name")?.to_owned(),
            about: about.trim().to_owned(),
            required: node.attribute("required") == Some("1"),
            deprecated: node.attribute("deprecated") == Some("1"),
            obsoletes: node.attribute("obsoletes").map(str::to_owned),
            kind: content.map_or(Kind::Text, |content| Kind::read(&content)),
            default: content.and_then(|it| it.attribute("default")).map(str::to_owned),
        })
    }
}

impl Kind {
    fn read(content: &Node<'_, '_>) -> Self {
        match content.attribute("type") {
            Some("boolean") => Self::Boolean,
            Some("integer" | "second") => Self::Number,
            Some("select") => Self::OneOf(attribute_of_children(*content, "option", "value")),
            _ => Self::Text,
        }
    }

    /// If `value` is invalid, returns a description of the valid values.
    fn refuses(&self, value: &str) -> Option<String> {
        match self {
            Self::Text => None,
            Self::Boolean if boolean(value).is_some() => None,
            Self::Boolean => Some("true or false".to_owned()),
            Self::Number if value.parse::<i64>().is_ok() => None,
            Self::Number => Some("a whole number".to_owned()),
            Self::OneOf(options) if options.iter().any(|option| option == value) => None,
            Self::OneOf(options) => Some(format!("one of {}", options.join(", "))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const XML: &str = r#"<?xml version="1.0" ?>
        <resource-agent name="fence_it" shortdesc="Fences it">
        <longdesc>Long &amp; winding</longdesc>
        <parameters>
          <parameter name="action" unique="0" required="1"><content type="string" default="reboot"/></parameter>
          <parameter name="ip" required="1" obsoletes="ipaddr"><content type="string"/>
            <shortdesc lang="en">Address of the device</shortdesc></parameter>
          <parameter name="ipaddr" required="0" deprecated="1"><content type="string"/></parameter>
          <parameter name="lanplus" required="0"><content type="boolean"/></parameter>
          <parameter name="ssl_insecure"><content type="boolean" default="0"/></parameter>
          <parameter name="ssl"><content type="boolean" default="1"/></parameter>
          <parameter name="missing_as_off"><content type="boolean" default="1"/></parameter>
          <parameter name="disable_timeout"><content type="string"/></parameter>
          <parameter name="power_wait" required="0"><content type="second" default="0"/></parameter>
          <parameter name="method"><content type="select" default="onoff">
            <option value="onoff"/><option value="cycle"/></content></parameter>
        </parameters>
        <actions><action name="on" automatic="0"/><action name="off"/><action name="status"/></actions>
        </resource-agent>"#;

    fn problems(pairs: &[(&str, &str)]) -> Vec<String> {
        let settings = Parameters::new(pairs.iter().copied());
        Metadata::parse(XML).unwrap().check(&settings).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn valid_settings_have_no_problems() {
        let none: Vec<String> = Vec::new();
        assert_eq!(problems(&[("ip", "10.0.0.9"), ("lanplus", "1"), ("power-wait", "4")]), none);
        assert_eq!(problems(&[("ipaddr", "10.0.0.9"), ("method", "cycle")]), none, "the old name");
    }

    #[test]
    fn each_problem_is_named() {
        assert_eq!(problems(&[]), ["`fence_it` needs `ip`: Address of the device"]);
        for (name, value, expected) in [
            ("lan", "1", "`fence_it` has no parameter `lan`; do you mean `lanplus`?"),
            ("lanplus", "maybe", "`lanplus` of `fence_it` takes true or false"),
            ("power_wait", "long", "`power_wait` of `fence_it` takes a whole number"),
            ("method", "axe", "`method` of `fence_it` takes one of onoff, cycle"),
            ("action", "on", "`action` is chosen by the cluster; leave it out"),
        ] {
            assert_eq!(problems(&[("ip", "10.0.0.9"), (name, value)]), [expected]);
        }
    }

    #[test]
    fn false_is_sent_only_for_flags_that_default_to_true() {
        for (setting, sent) in [
            ("lanplus = false", ""),
            ("lanplus = 0", ""),
            ("ssl-insecure = 'No'", ""),
            ("lanplus = true", "lanplus=1\n"),
            ("ssl = false", "ssl=0\n"),
            ("disable_timeout = false", "disable_timeout=0\n"),
            ("power_wait = 0", "power_wait=0\n"),
        ] {
            let mut settings: Parameters = toml::from_str(setting).unwrap();
            Metadata::parse(XML).unwrap().omit_unset_flags(&mut settings);
            assert_eq!(settings.input("off"), format!("action=off\n{sent}"), "{setting}");
        }
    }

    #[test]
    fn missing_as_off_false_is_refused_if_the_agent_cannot_disable_it() {
        let refused = problems(&[("ip", "10.0.0.9"), ("missing-as-off", "false")]);
        assert!(refused.len() == 1 && refused[0].contains("always reports"), "{refused:?}");
        assert!(problems(&[("ip", "10.0.0.9"), ("missing-as-off", "true")]).is_empty());
    }

    #[test]
    fn agent_without_a_status_action_is_refused() {
        let mut metadata = Metadata::parse(XML).unwrap();
        metadata.actions.remove("status");
        let problems = metadata.check(&Parameters::new([("ip", "10.0.0.9")]));
        assert!(
            matches!(&problems[..], [Problem::NoAction { action: "status", .. }]),
            "{problems:?}"
        );
    }

    #[test]
    fn invalid_metadata_is_refused() {
        assert!(matches!(Metadata::parse("usage: it"), Err(MetadataError::Xml(_))));
        assert_eq!(Metadata::parse("<html/>"), Err(MetadataError::Missing("resource-agent")));
        let cut = Metadata::parse("<resource-agent name='x'><parameters/></resource-agent>");
        assert_eq!(cut, Err(MetadataError::Missing("actions")));
        assert!(matches!(
            Metadata::parse(&"x".repeat(XML_MAX + 1)),
            Err(MetadataError::TooLong(_))
        ));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in ".{0,200}", at in 0usize..1000) {
            let _ = Metadata::parse(&text);
            let cut: String = XML.chars().take(at).collect();
            let _ = Metadata::parse(&cut);
        }
    }
}
