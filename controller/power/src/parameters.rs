//! The parameters of a fence agent. Values may be secrets, so they never appear in `Debug` output, or in the fence
//! agent's arguments or environment. Secrets are also redacted from any of its output that we quote.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

/// Shorter secrets are not redacted from an agent's output, because they would match everywhere.
const SECRET_MIN: usize = 4;

/// The parameters of a fence agent, keyed by the names in its metadata.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Parameters(BTreeMap<String, Value>);

/// A parameter's value. A settings file may give a number or a boolean, which the agent receives as text.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
enum Value {
    Boolean(bool),
    Number(i64),
    Text(String),
}

impl Value {
    fn text(&self) -> String {
        match self {
            Self::Boolean(value) => u8::from(*value).to_string(),
            Self::Number(value) => value.to_string(),
            Self::Text(value) => value.clone(),
        }
    }
}

impl Parameters {
    pub fn new<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut values = BTreeMap::new();
        for (name, value) in pairs {
            values.insert(name.to_owned(), Value::Text(value.to_owned()));
        }
        Self(values)
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.0.get(name).map(Value::text)
    }

    /// Keeps only the parameters for which `keep(name, value)` returns true.
    pub(crate) fn retain(&mut self, keep: impl Fn(&str, &str) -> bool) {
        self.0.retain(|name, value| keep(name, &value.text()));
    }

    /// The agent's standard input. The action comes first, and no parameter can override it.
    pub(crate) fn input(&self, action: &str) -> String {
        let mut input = format!("action={action}\n");
        for (name, value) in &self.0 {
            if name != "action" {
                input += &format!("{name}={}\n", value.text());
            }
        }
        input
    }

    /// The first parameter whose name or value would inject another parameter, for example with a line break.
    pub(crate) fn broken(&self) -> Option<&str> {
        const BREAKS: [char; 3] = ['\n', '\r', '\0'];
        for (name, value) in &self.0 {
            if name.contains(BREAKS) || name.contains('=') || value.text().contains(BREAKS) {
                return Some(name);
            }
        }
        None
    }

    /// Replaces the values of secret parameters in `text`.
    pub(crate) fn redact(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (name, value) in &self.0 {
            let value = value.text();
            if is_secret(name) && value.len() >= SECRET_MIN {
                text = text.replace(&value, "[secret]");
            }
        }
        text
    }
}

/// Parses a boolean as fence agents do. Returns `None` for any other value.
pub(crate) fn boolean(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Some(true),
        "0" | "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Whether a parameter holds a secret, judged by the parameter names that ClusterLabs' fence agents use.
pub fn is_secret(name: &str) -> bool {
    const PARTS: [&str; 7] =
        ["passw", "passphrase", "secret", "token", "apikey", "api_key", "community"];
    let name = name.to_ascii_lowercase().replace('-', "_");
    PARTS.iter().any(|part| name.contains(part)) && !name.ends_with("_script")
}

impl fmt::Debug for Parameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_shown() {
        let parameters =
            Parameters::new([("ip", "10.0.0.9"), ("password", "hunter22"), ("login", "adm")]);
        assert!(!format!("{parameters:?}").contains("hunter22"));
        assert_eq!(
            parameters.redact("login adm hunter22 at 10.0.0.9"),
            "login adm [secret] at 10.0.0.9"
        );
        assert!(is_secret("snmp_priv_passwd") && is_secret("secret-key") && is_secret("PASSWORD"));
        assert!(!is_secret("password_script") && !is_secret("plug"));
    }

    #[test]
    fn a_value_cannot_become_another_parameter() {
        let parameters = Parameters::new([("plug", "1\naction=on")]);
        assert_eq!(parameters.broken(), Some("plug"));
        let parameters = Parameters::new([("action", "on"), ("plug", "1")]);
        assert_eq!(
            (parameters.broken(), parameters.input("off")),
            (None, "action=off\nplug=1\n".into())
        );
    }

    #[test]
    fn numbers_and_booleans_of_a_settings_file_become_text() {
        let parameters: Parameters =
            toml::from_str("lanplus = true\nipport = 623\nplug = \"1\"").unwrap();
        assert_eq!(parameters.input("status"), "action=status\nipport=623\nlanplus=1\nplug=1\n");
    }
}
