//! Survives a page of a memory map that the disk cannot read.
//!
//! The kernel raises `SIGBUS` for such a page, which would end the process. The handler here
//! records the place, and maps a page of zeros over it, so that the interrupted access can finish.
//! The environment then fails the transaction, whatever that has made of the zeros.
//!
//! Invariants: the handler acts only on a fault in the map that its thread watches, and records the
//! fault before any thread can see the zeros. Every other `SIGBUS` goes to the previous handler.

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    marker::PhantomData,
    ops::Range,
    ptr,
    sync::{
        Once, OnceLock,
        atomic::{AtomicUsize, Ordering::SeqCst, compiler_fence},
    },
};

thread_local! {
    /// The map in which this thread survives faults. The handler may read it, because it needs no
    /// initialisation and has no destructor.
    static WATCHED: Cell<Option<WatchedMap>> = const { Cell::new(None) };
}

/// The action that `SIGBUS` had before.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

#[derive(Clone, Copy)]
struct WatchedMap {
    start: usize,
    end: usize,
    system_page_bytes: usize,
    /// A [`FaultGuard`] borrows this for as long as the map is watched.
    faults: *const MapFaults,
}

/// Remembers whether a page of a map was unreadable.
#[derive(Default)]
pub(super) struct MapFaults {
    /// The offset of the end of that page, or 0.
    unreadable_end: AtomicUsize,
}

impl MapFaults {
    /// Lets this thread survive faults within these addresses, until the guard is dropped.
    pub(super) fn watch(&self, addresses: Range<usize>) -> FaultGuard<'_> {
        static INSTALLATION: Once = Once::new();
        INSTALLATION.call_once(install_handler);

        FaultGuard::begin(Some(WatchedMap {
            start: addresses.start,
            end: addresses.end,
            system_page_bytes: rustix::param::page_size(),
            faults: self,
        }))
    }

    /// The offset of a page that was unreadable.
    pub(super) fn unreadable_offset(&self) -> Option<u64> {
        let start = self.unreadable_end.load(SeqCst).checked_sub(rustix::param::page_size())?;
        Some(start as u64)
    }
}

/// Restores what its thread has watched before.
pub(super) struct FaultGuard<'a> {
    previous: Option<WatchedMap>,
    faults: PhantomData<&'a MapFaults>,
}

impl FaultGuard<'_> {
    /// Lets any fault end the process, until the guard is dropped.
    pub(super) fn watch_nothing() -> Self {
        Self::begin(None)
    }

    fn begin(map: Option<WatchedMap>) -> Self {
        let previous = WATCHED.replace(map);
        // The compiler does not know that a read of the map may run the handler.
        compiler_fence(SeqCst);
        Self { previous, faults: PhantomData }
    }
}

impl Drop for FaultGuard<'_> {
    fn drop(&mut self) {
        compiler_fence(SeqCst);
        WATCHED.set(self.previous);
    }
}

fn install_handler() {
    let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) = on_bus_error;

    // SAFETY: zeros are a valid `sigaction`, and the handler has the signature that `SA_SIGINFO`
    // asks for. The calls can fail only for an invalid signal.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGBUS, ptr::null(), &raw mut action);
        PREVIOUS_ACTION.get_or_init(|| action);

        action.sa_sigaction = handler as usize;
        // On some systems, a stack overflow raises `SIGBUS` too.
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut());
    }
}

/// When this returns, the faulting instruction runs again. It takes no lock and allocates nothing.
extern "C" fn on_bus_error(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid description of the signal.
    let address = unsafe { (*info).si_addr() }.addr();
    let map = WATCHED.get().filter(|map| (map.start..map.end).contains(&address));
    if map.is_some_and(|map| replace_page(map, address)) {
        return;
    }

    if let Some(previous) = PREVIOUS_ACTION.get() {
        // SAFETY: the kernel has returned this action.
        unsafe { libc::sigaction(signal, previous, ptr::null_mut()) };
    }
}

/// Records the fault, and maps zeros over the page at `address`. Returns whether that has worked.
fn replace_page(map: WatchedMap, address: usize) -> bool {
    let bytes = map.system_page_bytes;
    let page = address / bytes * bytes;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANON | libc::MAP_FIXED;

    // SAFETY: the guard of the watch keeps `faults` alive, and its owner keeps the map in place.
    // The page belongs to that map, and goes away with it.
    unsafe {
        (*map.faults).unreadable_end.store(page + bytes - map.start, SeqCst);
        let page = ptr::without_provenance_mut(page);
        libc::mmap(page, bytes, libc::PROT_READ, flags, -1, 0) != libc::MAP_FAILED
    }
}
