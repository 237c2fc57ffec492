//! Measures how fast one core copies and checksums memory: the least that a batch costs on its way.
//!
//! Invariant: the results are used, so that the compiler cannot drop the work.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

/// More than the caches hold.
const UNCACHED_BYTES: usize = 64 << 20;
/// About an encoded batch; caches hold it.
const CACHED_BYTES: usize = 64 << 10;

/// What is measured, in bytes/s.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Memory {
    pub copy: f64,
    pub copy_cached: f64,
    pub crc32: f64,
    pub crc32_cached: f64,
}

/// Measures each for about `time`.
pub fn measure(time: Duration) -> Memory {
    let from: Vec<u8> = (0..UNCACHED_BYTES).map(|at| (at * 167 % 251) as u8).collect();
    let mut to = vec![1; UNCACHED_BYTES];
    let some = &from[..CACHED_BYTES];
    let mut room = vec![1; CACHED_BYTES];
    Memory {
        copy: rate(time, UNCACHED_BYTES, || black_box(&mut to).copy_from_slice(black_box(&from))),
        copy_cached: rate(time, CACHED_BYTES, || {
            black_box(&mut room).copy_from_slice(black_box(some))
        }),
        crc32: rate(time, UNCACHED_BYTES, || {
            black_box(crc32fast::hash(black_box(&from)));
        }),
        crc32_cached: rate(time, CACHED_BYTES, || {
            black_box(crc32fast::hash(black_box(some)));
        }),
    }
}

fn rate(time: Duration, bytes: usize, mut work: impl FnMut()) -> f64 {
    work();
    let begun = Instant::now();
    let mut times = 0_u32;
    loop {
        work();
        times += 1;
        let took = begun.elapsed();
        if took >= time {
            return f64::from(times) * bytes as f64 / took.as_secs_f64();
        }
    }
}
