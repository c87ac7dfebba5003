//! Ends a connection from outside the code that reads and writes it.

use std::fmt;
use std::io;
use std::task::Context;

use futures::FutureExt;
use futures::future::{BoxFuture, Fuse, FusedFuture};

/// A signal that ends a connection. The default value never does.
#[derive(Default)]
pub(crate) struct Cutoff(Option<Fuse<BoxFuture<'static, ()>>>);

impl Cutoff {
    pub(crate) fn after(end: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Some(end.boxed().fuse()))
    }

    /// Fails once the connection must end. Both reads and writes call this, because a peer can stall either.
    pub(crate) fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.0.as_mut().is_some_and(|end| end.is_terminated() || end.poll_unpin(cx).is_ready()) {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(())
        }
    }
}

impl fmt::Debug for Cutoff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cutoff")
    }
}
