//! The three messages in which requests for long work report, and their place in `TaskProgress`.

use crate::v1;

/// The message that a request for long work streams.
pub trait ProgressReply: Default + Send + 'static {
    /// As `AwaitTask` sends it, without the task.
    fn into_update(self) -> v1::TaskProgress;
    /// As the result of the work. It names no task: REST would answer 202, as if the work were still under way.
    fn into_result(self) -> v1::TaskProgress;
    /// `None` if the update has another message, or none.
    fn from_update(update: v1::TaskProgress) -> Option<Self>;

    /// The same for an update of work that is known to report in this message.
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
