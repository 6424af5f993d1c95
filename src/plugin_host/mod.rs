//! The code that runs in a plug-in's child process. It loads the plug-in's library and passes it
//! the daemon's requests. The daemon's own process uses only the functions that read and write the
//! messages between the two.

#![allow(clippy::disallowed_methods, reason = "the child process has threads and files")]

mod iggy;
mod native;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use libloading::Library;

use crate::os::pin::{allowed_cpus, restrict_to};
use crate::plugin_abi::Request;

/// The child's first frame: the result of `tidegate_source_abi_version`, which Iggy's plug-ins do
/// not have, or why the library is not loaded.
pub(crate) type Hello = Result<Option<u32>, String>;

/// Answers an encoded request with an encoded reply.
type Adapter = Box<dyn FnMut(&[u8]) -> Vec<u8>>;

pub(crate) fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("a plain value")
}

/// `body` with its length in front.
pub(crate) fn frame(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes()[..], body].concat()
}

/// Separates the process from the daemon, and returns the socket to it. To be called before the
/// process opens a file or starts a thread.
pub(crate) fn detach(pinned: &[u16]) -> io::Result<UnixStream> {
    let names = fs::read_dir("/proc/self/fd")?.filter_map(|entry| entry.ok());
    let open: Vec<i32> = names.filter_map(|it| it.file_name().to_str()?.parse().ok()).collect();
    for descriptor in open.into_iter().filter(|descriptor| *descriptor > 2) {
        // SAFETY: it is inherited, or was the listing's, so no value of this process owns it.
        unsafe { libc::close(descriptor) };
    }
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Fails unless the daemon has started this process.
    socket.local_addr()?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    // SAFETY: no pointers. A terminal and systemd signal the whole group, but the daemon still
    // needs this process for its last commit.
    unsafe {
        libc::signal(libc::SIGINT, libc::SIG_IGN);
        libc::signal(libc::SIGTERM, libc::SIG_IGN);
    }
    avoid(pinned)?;
    Ok(socket)
}

/// Restricts the process to the CPUs that have no shard, if there are any.
fn avoid(pinned: &[u16]) -> io::Result<()> {
    let mut free = allowed_cpus().map_err(|error| io::Error::other(error.to_string()))?;
    free.retain(|cpu| !pinned.contains(cpu));
    if free.is_empty() { Ok(()) } else { restrict_to(&free) }
}

/// Serves the daemon until it closes the socket.
pub(crate) fn serve(
    mut socket: UnixStream,
    path: &Path,
    is_iggy: bool,
    idle_timeout: Option<Duration>,
) -> io::Result<()> {
    // SAFETY: the operator has named this library, and this process exists to contain its faults.
    let loaded = unsafe { Library::new(path) }.and_then(|library| {
        // Its threads may outlive any call, so it is never unloaded.
        let library: &'static Library = Box::leak(Box::new(library));
        match is_iggy {
            true => Ok((None, iggy::adapter(library, idle_timeout)?)),
            false => native::adapter(library).map(|(version, adapter)| (Some(version), adapter)),
        }
    });
    let hello: Hello = loaded.as_ref().map(|(version, _)| *version).map_err(describe);
    socket.write_all(&frame(&encode(&hello)))?;
    let Ok((_, mut adapter)) = loaded else { return Ok(()) };
    let mut len = [0; 4];
    let mut is_used = false;
    while socket.read_exact(&mut len).is_ok() {
        let mut request = vec![0; u32::from_le_bytes(len) as usize];
        socket.read_exact(&mut request)?;
        is_used = true;
        if socket.write_all(&frame(&adapter(&request))).is_err() {
            break;
        }
    }
    // A library of another version gets no call.
    if is_used {
        adapter(&encode(&Request::Close));
    }
    Ok(())
}

fn describe(error: &libloading::Error) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// Copies what a plug-in passes to a callback.
///
/// # Safety
///
/// `bytes` is null or points to `len` bytes.
unsafe fn copy(bytes: *const u8, len: usize) -> Vec<u8> {
    if bytes.is_null() {
        return Vec::new();
    }
    // SAFETY: the caller's promise.
    unsafe { std::slice::from_raw_parts(bytes, len) }.to_vec()
}
