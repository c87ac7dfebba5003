//! Frees a guest's memory in the background.
//!
//! A process has exited only when the kernel has freed its memfd, which takes long for a large guest. A reboot would wait
//! for that. So the agent holds the last reference to the memfd, through a descriptor that cannot read it.

use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags};

#[derive(Debug, Default)]
pub struct GuestMemory(Vec<OwnedFd>);

impl GuestMemory {
    pub fn of(pid: u32) -> Self {
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let ram = files.map(|entry| entry.path()).filter(|link| {
            link.read_link().is_ok_and(|it| it.as_os_str() == "/memfd:bellwether-ram (deleted)")
        });
        // A VMM has two: its guest's RAM, and the clock page.
        let opened = ram
            .take(2)
            .map(|link| rustix::fs::open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()));
        Self(opened.flatten().collect())
    }
}

impl Drop for GuestMemory {
    fn drop(&mut self) {
        let files = std::mem::take(&mut self.0);
        if !files.is_empty() {
            let _else_freed_here =
                std::thread::Builder::new().name("free".into()).spawn(|| drop(files));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_outlives_its_process_but_cannot_be_read() {
        let ram =
            rustix::fs::memfd_create("bellwether-ram", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        rustix::io::write(&ram, &[1; 8192]).unwrap();
        let held = GuestMemory::of(std::process::id());
        drop(ram);
        assert!(rustix::fs::fstat(&held.0[0]).unwrap().st_blocks >= 16);
        assert!(rustix::io::read(&held.0[0], &mut [0; 1]).is_err());
    }
}
