//! Converts the three progress messages of long-running requests to and from `TaskProgress`.

use crate::v1;

/// A progress message that a long-running request streams.
pub trait ProgressReply: Default + Send + 'static {
    /// Wraps the message as an update for `AwaitTask`. The update's task field is left unset.
    fn into_update(self) -> v1::TaskProgress;
    /// Wraps the message as the final result of the work. Its task number is cleared, because REST would otherwise
    /// answer 202, as if the work were still in progress.
    fn into_result(self) -> v1::TaskProgress;
    /// Extracts the message from an update. Returns `None` if the update holds another kind of message, or none.
    fn from_update(update: v1::TaskProgress) -> Option<Self>;

    /// Like `from_update`, for a task that is known to report its progress with this message type. Returns the default
    /// value if the update has no such message.
    fn from_message(update: v1::TaskProgress) -> Self {
        Self::from_update(update).unwrap_or_default()
    }
}

macro_rules! replies {
    ($($reply:ident in $field:ident),*) => {$(
        impl ProgressReply for v1::$reply {
            fn into_update(self) -> v1::TaskProgress {
                v1::TaskProgress { $field: Some(self), ..Default::default() }
            }

            fn into_result(self) -> v1::TaskProgress {
                Self { done: true, task: 0, ..self }.into_update()
            }

            fn from_update(update: v1::TaskProgress) -> Option<Self> {
                update.$field
            }
        }
    )*};
}

replies!(WorkProgress in work, BackupProgress in backup, RecoveryProgress in recovery);
