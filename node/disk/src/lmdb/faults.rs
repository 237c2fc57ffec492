//! Survives a page of a memory map that the disk cannot read.
//!
//! The kernel raises `SIGBUS` for such a page, which would end the process. The handler here
//! records the place, and maps a page of zeros over it, so that the interrupted access can finish.
//! The environment then fails the transaction, whatever that has made of the zeros.
//!
//! Invariants: the handler acts only on a fault in a map that its thread watches, and records the
//! fault before any thread can see the zeros. LMDB never sees them, because it would take them for
//! a page with billions of keys: it runs only in [`MapFaults::without_zeros`]. Every other `SIGBUS`
//! has the effect that it would have without this handler, which stays installed.

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    hint::black_box,
    ops::Range,
    ptr,
    sync::{
        Once,
        atomic::{AtomicI32, AtomicUsize, Ordering::SeqCst, compiler_fence},
    },
    thread,
    time::Duration,
};

/// How often the handler looks whether LMDB has returned in the other threads.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

thread_local! {
    /// The innermost map in which this thread survives faults, or null. The handler may read it,
    /// because it needs no initialisation and has no destructor.
    static WATCHED: Cell<*const WatchedMap> = const { Cell::new(ptr::null()) };
}

/// The handler and the flags that `SIGBUS` would have without the handler here.
static PREVIOUS_HANDLER: AtomicUsize = AtomicUsize::new(libc::SIG_DFL);
static PREVIOUS_FLAGS: AtomicI32 = AtomicI32::new(0);

/// A signal handler that takes a description of the signal.
type Handler = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

/// A map that a call of [`MapFaults::watch`] watches. It lies on the stack of that call.
struct WatchedMap {
    addresses: Range<usize>,
    system_page_bytes: usize,
    faults: *const MapFaults,
    /// The map that an enclosing call watches, or null.
    outer: *const Self,
}

/// Remembers whether a page of a map was unreadable.
#[derive(Default)]
pub(super) struct MapFaults {
    /// The offset of the end of that page, or 0.
    unreadable_end: AtomicUsize,
    /// The number of threads in [`Self::without_zeros`].
    lmdb_calls: AtomicUsize,
}

impl MapFaults {
    /// Runs `work`, which survives faults within these addresses.
    pub(super) fn watch<T>(&self, addresses: Range<usize>, work: impl FnOnce() -> T) -> T {
        static INSTALLATION: Once = Once::new();
        INSTALLATION.call_once(install_handler);

        let system_page_bytes = rustix::param::page_size();
        let map = WatchedMap { addresses, system_page_bytes, faults: self, outer: WATCHED.get() };
        let _watch = FaultGuard::begin(&raw const map);
        work()
    }

    /// Runs a call into LMDB, unless a page has been unreadable. No thread maps zeros meanwhile,
    /// and a fault in the call ends the process, so first read the pages that it needs.
    ///
    /// The call must not wait for a lock, whose owner may be waiting in the handler for this call.
    pub(super) fn without_zeros<T>(
        &self,
        call: impl FnOnce() -> heed::Result<T>,
    ) -> heed::Result<T> {
        // The handler sets the offset and then reads the count. Here the order is the reverse, so
        // one of the two notices the other, as in Dekker's algorithm.
        let _counted = LmdbCall::begin(&self.lmdb_calls);
        if self.unreadable_end.load(SeqCst) != 0 {
            return Err(heed::Error::Io(rustix::io::Errno::IO.into()));
        }

        let _unwatched = FaultGuard::begin(ptr::null());
        call()
    }

    /// The offset of a page that was unreadable.
    pub(super) fn unreadable_offset(&self) -> Option<u64> {
        let start = self.unreadable_end.load(SeqCst).checked_sub(rustix::param::page_size())?;
        Some(start as u64)
    }
}

/// Reads from each page of these bytes, so that an unreadable one faults now.
pub(super) fn touch(bytes: &[u8]) {
    const SMALLEST_PAGE_BYTES: usize = 4096;
    for byte in bytes.iter().step_by(SMALLEST_PAGE_BYTES).chain(bytes.last()) {
        black_box(*byte);
    }
}

/// Counts a call into LMDB until it is dropped.
struct LmdbCall<'a>(&'a AtomicUsize);

impl<'a> LmdbCall<'a> {
    fn begin(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, SeqCst);
        Self(count)
    }
}

impl Drop for LmdbCall<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Restores what its thread has watched before.
struct FaultGuard {
    previous: *const WatchedMap,
}

impl FaultGuard {
    fn begin(map: *const WatchedMap) -> Self {
        // The compiler does not know that a read of the map may run the handler.
        compiler_fence(SeqCst);
        let previous = WATCHED.replace(map);
        compiler_fence(SeqCst);
        Self { previous }
    }
}

impl Drop for FaultGuard {
    fn drop(&mut self) {
        compiler_fence(SeqCst);
        WATCHED.set(self.previous);
        compiler_fence(SeqCst);
    }
}

fn install_handler() {
    let mut action = current_action();
    remember(&action);

    let handler: Handler = on_bus_error;
    action.sa_sigaction = handler as usize;
    // On some systems, a stack overflow raises `SIGBUS` too.
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_RESTART;
    // SAFETY: the handler has the signature that `SA_SIGINFO` asks for. The call can fail only for
    // an invalid signal.
    unsafe { libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut()) };
}

fn current_action() -> libc::sigaction {
    // SAFETY: zeros are a valid `sigaction`, and the call changes nothing else.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGBUS, ptr::null(), &raw mut action);
        action
    }
}

/// Makes an action the one that gets foreign signals.
fn remember(action: &libc::sigaction) {
    PREVIOUS_FLAGS.store(action.sa_flags, SeqCst);
    PREVIOUS_HANDLER.store(action.sa_sigaction, SeqCst);
}

/// When this returns, the faulting instruction runs again. It takes no lock and allocates nothing.
extern "C" fn on_bus_error(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes a valid description of the signal.
    let (code, address) = unsafe { ((*info).si_code, (*info).si_addr().addr()) };
    // A signal that a process has sent has no address.
    let is_fault = code > 0;
    if is_fault && survive(address) {
        return;
    }

    match PREVIOUS_HANDLER.load(SeqCst) {
        libc::SIG_IGN if !is_fault => {}
        // SAFETY: neither call touches memory. The signal ends the process when this returns.
        libc::SIG_DFL | libc::SIG_IGN => unsafe {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        },
        handler => call_previous(handler, info, context),
    }
}

/// Passes a foreign signal to the previous handler.
fn call_previous(handler: usize, info: *mut libc::siginfo_t, context: *mut c_void) {
    let flags = PREVIOUS_FLAGS.load(SeqCst);
    if flags & libc::SA_RESETHAND != 0 {
        PREVIOUS_HANDLER.store(libc::SIG_DFL, SeqCst);
    }

    let installed = current_action();
    // SAFETY: the kernel has returned this handler, with the flags that tell its signature.
    unsafe {
        if flags & libc::SA_SIGINFO == 0 {
            std::mem::transmute::<usize, extern "C" fn(c_int)>(handler)(libc::SIGBUS);
        } else {
            std::mem::transmute::<usize, Handler>(handler)(libc::SIGBUS, info, context);
        }
    }

    // A handler may install another action, as Rust's own restores the default. That action gets
    // the next foreign signal, and must not replace the handler here.
    let wanted = current_action();
    if wanted.sa_sigaction != installed.sa_sigaction {
        remember(&wanted);
        // SAFETY: the kernel has returned this action.
        unsafe { libc::sigaction(libc::SIGBUS, &raw const installed, ptr::null_mut()) };
    }
}

/// Replaces the page at `address`, if this thread watches it. Returns whether that has worked.
fn survive(address: usize) -> bool {
    let mut next = WATCHED.get();
    // SAFETY: each map of the list lives until its guard has removed it.
    while let Some(map) = unsafe { next.as_ref() } {
        if map.addresses.contains(&address) {
            return replace_page(map, address);
        }
        next = map.outer;
    }
    false
}

/// Records the fault, and maps zeros over the page at `address`. Returns whether that has worked.
fn replace_page(map: &WatchedMap, address: usize) -> bool {
    let bytes = map.system_page_bytes;
    let page = address / bytes * bytes;
    // SAFETY: the call that watches the map borrows its faults.
    let faults = unsafe { &*map.faults };

    // All threads share the map. No further call into LMDB begins, and the running ones finish.
    faults.unreadable_end.store(page + bytes - map.addresses.start, SeqCst);
    while faults.lmdb_calls.load(SeqCst) > 0 {
        thread::sleep(POLL_INTERVAL);
    }

    let page = ptr::without_provenance_mut(page);
    let flags = libc::MAP_PRIVATE | libc::MAP_ANON | libc::MAP_FIXED;
    // SAFETY: the caller of the watch keeps the map in place. The page belongs to that map, and
    // goes away with it.
    unsafe { libc::mmap(page, bytes, libc::PROT_READ, flags, -1, 0) != libc::MAP_FAILED }
}

#[cfg(test)]
mod tests;
