//! Tests of the frames and chunks of a streamed answer.
//!
//! Invariant: the vector was recorded from Prometheus, so it checks the tests' decoder as well as
//! the encoder.

use proptest::prelude::*;
use quorate_influxql::{Governor, Limits};

use super::{
    super::{
        buffer::ResponseBuffer,
        chunks::append_frames,
        labels::{Labels, SortKey},
        message::PromSample,
    },
    STALE, decode,
};

/// What Prometheus 2.42 streams from its own storage for the samples of the first test.
const RECORDED: &str = "\
c5018830225f0ac2010a0d0a085f5f6e616d655f5f12016d0a080a036a6f6212016112a6010880d095ffbc3110f7b8ebffbc311801229301000f80a0abfef9\
623ff00000000000009875309bffda0008005400380ec00f0800707f7f7333333333333778002404999999999999ba00014000000000000000d0001c004004\
000000000000f08000c0010000000000007de00013ff8000000000001f4000050000000000000003d000037f1bf21e44003ace78000000000040000bffffff\
fffffe000023e2be43c8800759c0";

fn encode(samples: &[(i64, u64)]) -> Vec<u8> {
    let mut labels = Labels::default();
    labels.add("__name__", "m");
    labels.add("job", "a");
    let labels = SortKey::of(&labels);
    let samples: Vec<_> = samples.iter().map(|&(time, bits)| PromSample { bits, time }).collect();

    let budget = Governor::new(Limits::default()).budget();
    let mut frames = ResponseBuffer::new(&budget);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(append_frames(0, &labels, &samples, &budget, &mut frames)).unwrap();
    frames.as_ref().to_vec()
}

#[test]
fn a_frame_is_the_one_that_prometheus_sends() {
    // The changes of the interval lie on both sides of the ends of each code.
    let changes = [0, 0, 8_192, -8_191, 8_193, -8_192, 65_536, -65_535, 65_537, -65_536];
    let changes = changes.into_iter().chain([524_288, -524_287, 524_289, -524_288]);
    let mut times = vec![1_700_000_000_000];
    let mut interval = 15_000;
    for (at, change) in changes.enumerate() {
        interval += change;
        times.push(times[at] + interval);
    }
    let numbers =
        [1.0, 1.0, 2.5, 3.5, -0.0, 0.1, f64::INFINITY, f64::NEG_INFINITY].map(f64::to_bits);
    let odd = [0x7ff8_0000_0000_0001, STALE, 1, 1 << 63];
    let values = numbers.into_iter().chain(odd).chain([1e300, 1e300, 7.0].map(f64::to_bits));
    let samples: Vec<(i64, u64)> = times.into_iter().zip(values).collect();

    let frames = encode(&samples);
    let digits: Vec<String> = frames.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(digits.concat(), RECORDED);
    let decoded = decode::frames(&frames);
    let (_, (_, decoded_samples)) = &decoded[0];
    assert_eq!(*decoded_samples, samples);
}

proptest! {
    #[test]
    fn all_times_and_bits_survive_in_one_frame(
        start in -9_000_000_000_000..9_000_000_000_000_i64,
        steps in prop::collection::vec((0..34_u32, any::<u64>(), 0..=64_u32, 0..64_u32), 1..300),
    ) {
        let mut time = start;
        let mut bits = 0;
        let samples: Vec<(i64, u64)> = steps.into_iter().map(|(scale, random, narrow, shift)| {
            time += 1 + (random % (1 << scale)).cast_signed();
            bits ^= random.unbounded_shr(narrow) << shift;
            (time, bits)
        }).collect();
        let frames = decode::frames(&encode(&samples));
        prop_assert_eq!(frames.len(), 1);
        let (_, (_, decoded_samples)) = &frames[0];
        prop_assert_eq!(decoded_samples, &samples);
    }
}
