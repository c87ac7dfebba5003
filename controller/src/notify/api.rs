//! The service `Notifications`.

use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::notifications::{Channel, NotificationChange};
use bellwether_core::version;
use bellwether_outbound::{mail, webhook};
use bellwether_proto::v1;
use bellwether_proto::v1::notifications_server::{Notifications, NotificationsServer};
use tonic::service::Routes;

use super::{convert, outbound_status, sender, targets};
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::serve;

pub fn add_routes(routes: Routes, controller: &Arc<Controller>) -> Routes {
    routes.add_service(NotificationsServer::new(NotificationsApi {
        controller: Arc::clone(controller),
    }))
}

struct NotificationsApi {
    controller: Arc<Controller>,
}

serve! {
    impl Notifications for NotificationsApi {
        fn list_notifications(v1::ListNotificationsRequest) -> v1::ListNotificationsReply;
        fn set_notification(v1::Notification) -> v1::Notification;
        fn delete_notification(v1::NotificationRequest) -> v1::Done;
        fn test_notification(v1::NotificationRequest) -> v1::Done;
    }
}

impl NotificationsApi {
    async fn list_notifications(
        &self,
        _: v1::ListNotificationsRequest,
    ) -> Result<v1::ListNotificationsReply, Error> {
        Ok(v1::ListNotificationsReply { notifications: targets(&self.controller) })
    }

    async fn set_notification(&self, request: v1::Notification) -> Result<v1::Notification, Error> {
        let name = request.name.clone();
        let given = request.webhook.clone().unwrap_or_default();
        if webhook::has_login(&given.url) {
            // A leader of an earlier release could not send to such a URL.
            let support = self.controller.support(None);
            version::require(&self.controller.state(), &support, version::WEBHOOK_HEADERS)
                .map_err(refusal)?;
        }
        let mut settings = convert::stored(&self.controller.state(), request)?;
        if let Some(old) = self.controller.state().notifications.targets.get(&name) {
            settings.channel.keep_secrets(&old.settings.channel, webhook::origin);
        }
        if let Channel::Webhook(it) = &mut settings.channel
            && given.clear_headers
            && given.headers.is_empty()
        {
            it.headers.clear();
        }
        self.controller.state().notifications.check(&name, &settings).map_err(refusal)?;
        let checked = match &settings.channel {
            Channel::Webhook(it) => webhook::check(&convert::webhook(it), &settings.ca_pem),
            Channel::Mail(it) => mail::check(&convert::mail(it), &settings.ca_pem),
        };
        checked.map_err(outbound_status)?;
        let change = NotificationChange::Set { name: name.clone(), settings };
        commit(&self.controller, Change::Notification(change)).await?;
        let stored = targets(&self.controller).into_iter().find(|target| target.name == name);
        stored.ok_or_else(|| Error::aborted("another request has just removed the target"))
    }

    async fn delete_notification(
        &self,
        request: v1::NotificationRequest,
    ) -> Result<v1::Done, Error> {
        let change = NotificationChange::Delete { name: request.name };
        commit(&self.controller, Change::Notification(change)).await?;
        Ok(v1::Done {})
    }

    async fn test_notification(&self, request: v1::NotificationRequest) -> Result<v1::Done, Error> {
        let target =
            self.controller.state().notifications.get(&request.name).cloned().map_err(refusal)?;
        let notice = super::batch::empty_notice(&self.controller.state());
        sender::send(&self.controller, &target.settings, &notice).await.map_err(outbound_status)?;
        Ok(v1::Done {})
    }
}
