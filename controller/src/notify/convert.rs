//! Converts notification targets between the API and the replicated state.

use bellwether_core::access::directories::ServerSecret;
use bellwether_core::notifications::{
    Channel, EventFilter, MailSettings, TargetSettings, WebhookSettings,
};
use bellwether_core::state::{Level, State};
use bellwether_outbound::webhook::{header_name, origin};
use bellwether_proto::v1;

use crate::base::error::Error;

pub fn stored(state: &State, request: v1::Notification) -> Result<TargetSettings, Error> {
    let v1::Notification { name, webhook, mail, level, nodes, vms, pools, text, ca_pem, .. } =
        request;
    let channel = match (webhook, mail) {
        (Some(it), None) => Channel::Webhook(WebhookSettings {
            url: ServerSecret { value: it.url },
            secret: ServerSecret { value: it.secret },
            headers: it.headers.into_iter().map(|value| ServerSecret { value }).collect(),
        }),
        (None, Some(v1::MailSettings { server, insecure, user, password, from, to })) => {
            let password = ServerSecret { value: password };
            Channel::Mail(MailSettings { server, insecure, user, password, from, to })
        }
        _ => return Err(Error::invalid("set either `webhook` or `mail`")),
    };
    let level = match level.as_str() {
        "info" => Level::Info,
        "" | "warn" => Level::Warn,
        "error" => Level::Error,
        _ => return Err(Error::invalid("the level must be info, warn or error")),
    };
    let old = state.notifications.targets.get(&name).map(|it| it.settings.filter.vm_ids.clone());
    let (vm_ids, vms) = state.resolve_vms(vms, &old.unwrap_or_default());
    let filter = EventFilter { level, nodes, vm_ids, vms, pools, text };
    Ok(TargetSettings { channel, ca_pem, filter })
}

/// A target's settings without their secrets.
pub fn shown(state: &State, name: &str, settings: &TargetSettings) -> v1::Notification {
    let (webhook, mail) = match &settings.channel {
        Channel::Webhook(it) => {
            let names = it.headers.iter().map(|header| header_name(&header.value).to_owned());
            let (url, header_names) = (origin(&it.url.value), names.collect());
            (Some(v1::WebhookSettings { url, header_names, ..Default::default() }), None)
        }
        Channel::Mail(it) => (None, Some(v1::MailSettings { password: String::new(), ..mail(it) })),
    };
    let EventFilter { level, nodes, vm_ids, vms, pools, text } = settings.filter.clone();
    let vms = vm_ids.into_iter().map(|id| state.vm_label(id)).chain(vms).collect();
    let (name, level, ca_pem) =
        (name.to_owned(), level.as_str().to_owned(), settings.ca_pem.clone());
    v1::Notification {
        name,
        webhook,
        mail,
        level,
        nodes,
        vms,
        pools,
        text,
        ca_pem,
        ..Default::default()
    }
}

/// Converts the settings including their secrets, for use in sending to the webhook.
pub fn webhook(settings: &WebhookSettings) -> v1::WebhookSettings {
    v1::WebhookSettings {
        url: settings.url.value.clone(),
        secret: settings.secret.value.clone(),
        headers: settings.headers.iter().map(|header| header.value.clone()).collect(),
        ..Default::default()
    }
}

/// Converts the settings including the password, for use in sending mail.
pub fn mail(settings: &MailSettings) -> v1::MailSettings {
    let MailSettings { server, insecure, user, password, from, to } = settings.clone();
    v1::MailSettings { server, insecure, user, password: password.value, from, to }
}
