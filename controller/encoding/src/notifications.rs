//! Maps the notification types to the messages of `notifications.proto`.

use bellwether_core::notifications::{
    Channel, Delivery, EventFilter, MailSettings, NotificationChange, Notifications, Target,
    TargetSettings, WebhookSettings,
};

use crate::pb;

message!(Notifications => Notifications { targets, lost_controllers });
message!(Target => NotificationTarget { settings, delivery });
message!(TargetSettings => TargetSettings { channel, ca_pem, filter });
oneof!(Channel => NotificationChannel in notification_channel { Webhook(settings), Mail(settings) });
message!(WebhookSettings => WebhookSettings { url, secret, headers });
message!(MailSettings => MailSettings { server, insecure, user, password, from, to });
message!(EventFilter => EventFilter { level, nodes, vms, pools, text, vm_ids });
message!(Delivery => Delivery { cursor, dropped, dropped_reported, sent_at, error, warned_at, reported });
oneof!(NotificationChange => NotificationChange in notification_change {
    Set { name, settings },
    Delete { name },
    Delivered { name, cursor, dropped, reported },
    Failed { name, error },
    NoteController { id, is_reachable },
    WarnOfCertificate { text },
});

#[cfg(test)]
mod tests {
    use bellwether_core::state::Level;

    use super::*;
    use crate::Convert;

    #[test]
    fn a_target_round_trips_with_its_cursor() {
        let mail = MailSettings { to: vec!["a@example.com".into()], ..MailSettings::default() };
        let [nodes, vms, pools] = ["n1", "web", "lab"].map(|name| vec![name.to_owned()]);
        let vm_ids = [bellwether_types::VmId::from_uuid(uuid::Uuid::from_u128(7))].into();
        let filter =
            EventFilter { level: Level::Error, nodes, vms, vm_ids, pools, text: "lost".into() };
        let settings = TargetSettings { channel: Channel::Mail(mail), ca_pem: "ca".into(), filter };
        let delivery = Delivery {
            cursor: 7,
            dropped: 2,
            warned_at: Some(0),
            reported: [3].into(),
            ..Delivery::default()
        };
        let all = Notifications {
            targets: [("ops".to_owned(), Target { settings, delivery })].into(),
            lost_controllers: [2].into(),
        };
        let wire: pb::Notifications = all.to_wire();
        assert_eq!(Notifications::from_wire(wire).unwrap(), all);
    }
}
