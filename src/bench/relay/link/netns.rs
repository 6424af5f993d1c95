//! System calls for the link of `bench relay`: network namespaces and TUN devices.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};
use rustix::thread::{
    CapabilitySet, LinkNameSpaceType, UnshareFlags, capabilities, move_into_link_name_space,
    unshare_unsafe,
};

/// A network namespace without a name. The kernel removes it with its last user.
#[derive(Clone, Debug)]
pub(crate) struct Namespace(Arc<File>);

impl Namespace {
    /// A process without the privilege becomes root in a user namespace of its own, for good. The
    /// kernel allows that only while the process has one thread.
    pub fn create() -> io::Result<Namespace> {
        if !is_privileged()? {
            enter_user_namespace()?;
        }
        on_new_thread(|| {
            unshare(UnshareFlags::NEWNET)?;
            File::open("/proc/thread-self/ns/net").map(|file| Namespace(Arc::new(file)))
        })
    }

    /// Runs `work` inside. The sockets and threads that it creates stay there.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        on_new_thread(|| self.enter().and_then(|()| work()))
    }

    /// Makes the command's process start inside.
    pub fn confine(&self, command: &mut Command) {
        let namespace = self.clone();
        // SAFETY: between fork and exec the closure only makes a system call.
        unsafe { command.pre_exec(move || namespace.enter()) };
    }

    fn enter(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))?)
    }
}

/// Creates a TUN device in this thread's namespace. The file does not block. Each packet follows a
/// `virtio_net_hdr`, and may hold many TCP segments, whose checksums are not filled in.
pub(crate) fn create_tun(name: &str) -> io::Result<File> {
    let mut options = File::options();
    let file =
        options.read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    // An `ifreq` holds the name and then the flags.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: `request` has the size of the struct that the kernel reads and writes.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: this request takes an integer and touches no memory.
    checked(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) })?;
    Ok(file)
}

/// Waits until one of the files is readable, a signal arrives, or `limit` has passed.
pub(crate) fn wait_readable(files: &[File; 2], limit: Duration) -> io::Result<()> {
    let mut watched = files.each_ref().map(|file| PollFd::new(file, PollFlags::IN));
    let limit = Timespec::try_from(limit).map_err(io::Error::other)?;
    match poll(&mut watched, Some(&limit)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn is_privileged() -> io::Result<bool> {
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_ADMIN;
    Ok(capabilities(None)?.effective.contains(needed))
}

/// Maps the user to root, so that child processes keep the capabilities.
fn enter_user_namespace() -> io::Result<()> {
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    unshare(UnshareFlags::NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("0 {group} 1"))
}

fn unshare(flags: UnshareFlags) -> io::Result<()> {
    // SAFETY: no pointers, and the flags in use leave descriptors and memory shared.
    Ok(unsafe { unshare_unsafe(flags) }?)
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    crate::bench::joined(std::thread::scope(|scope| scope.spawn(work).join()))
}

fn checked(code: i32) -> io::Result<()> {
    if code < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
