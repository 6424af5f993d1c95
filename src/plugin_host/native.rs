//! Calls a plug-in of Tidegate's own ABI, which takes the daemon's requests as they are.

use std::cell::RefCell;

use libloading::Library;

use super::{Adapter, copy};

type VersionFn = unsafe extern "C" fn() -> u32;
type CallFn = unsafe extern "C" fn(*const u8, usize, unsafe extern "C" fn(*const u8, usize));

thread_local! {
    /// The reply of the call in progress.
    static REPLY: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

unsafe extern "C" fn take_reply(bytes: *const u8, len: usize) {
    // SAFETY: the ABI requires `len` bytes.
    REPLY.set(unsafe { copy(bytes, len) });
}

/// The version of the library's ABI, and its adapter. The daemon sends no request to another one.
pub(super) fn adapter(library: &'static Library) -> Result<(u32, Adapter), libloading::Error> {
    // SAFETY: every version of the ABI has this signature.
    let version = unsafe { (*library.get::<VersionFn>("tidegate_source_abi_version")?)() };
    // SAFETY: it is called only if the version is ours, which has this signature.
    let call = unsafe { *library.get::<CallFn>("tidegate_source_call")? };
    let adapter = move |request: &[u8]| {
        // SAFETY: the request outlives the call.
        unsafe { call(request.as_ptr(), request.len(), take_reply) };
        REPLY.take()
    };
    Ok((version, Box::new(adapter)))
}
