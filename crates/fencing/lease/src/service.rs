//! Records in the lease page whether a jailed VMM keeps its guest paused. The jailer does this, because the VMM's own
//! mapping of the page is read-only.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

use bellwether_broker::{Grants, Serve, Service, call, refused};

use crate::LeasePage;

pub(crate) fn set_held(held: bool) -> io::Result<()> {
    call::<bool, ()>(Service::Lease, &held, &[]).map(drop)
}

/// Executes [`LeasePage::set_held`] in the jailer, for a jailed VMM that cannot write the lease page itself.
#[derive(Default)]
pub struct PageService {
    page: OnceLock<LeasePage>,
}

impl Serve for PageService {
    type Request = bool;
    type Reply = ();

    fn serve(
        &self,
        grants: &Grants,
        held: bool,
        _: Vec<OwnedFd>,
    ) -> io::Result<((), Vec<OwnedFd>)> {
        let runner = grants.runner.as_ref().ok_or_else(|| refused("writing a lease page"))?;
        let page = match self.page.get() {
            Some(page) => page,
            None => {
                let page =
                    LeasePage::open_for_grants(&runner.lease_page).map_err(io::Error::other)?;
                self.page.get_or_init(|| page)
            }
        };
        page.set_held(held).map_err(io::Error::other)?;
        Ok(((), Vec::new()))
    }
}

#[cfg(test)]
mod tests {
    use bellwether_broker::RunnerGrant;
    use bellwether_types::NodeId;

    use super::*;
    use crate::{LeaseView, parse};

    #[test]
    fn only_a_runner_may_set_the_held_flag_which_leaves_the_grant_unchanged() {
        const ID: &str = "00000000-0000-0000-0000-000000000001";
        let directory = tempfile::tempdir().unwrap();
        let page = LeasePage::create(&directory.path().join("lease")).unwrap();
        page.grant(3, 100).unwrap();
        let service = PageService::default();
        assert!(service.serve(&Grants::default(), true, Vec::new()).is_err());
        let runner = RunnerGrant {
            vm_id: ID.parse().unwrap(),
            node: NodeId(1),
            boot_id: ID.parse().unwrap(),
            claim: directory.path().join("claim"),
            epoch_max: 3,
            pause_ms: 0,
            lease_page: page.path().into(),
            by_owner: Vec::new(),
        };
        let grants = Grants { runner: Some(runner), ..Grants::default() };
        for held in [true, false] {
            service.serve(&grants, held, Vec::new()).unwrap();
            let found = parse(&std::fs::read(page.path()).unwrap().try_into().unwrap());
            assert_eq!(found, Some((LeaseView { epoch: 3, deadline_ns: 100 }, held)));
        }
    }
}
