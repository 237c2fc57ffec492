//! A pack stands for the entries of its series.

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

use super::{Table, rows, selection, table};
use crate::select::{EncodedAnswer, Evaluator, Output, Packer, Selection, SeriesAnswer};

fn answers(evaluator: &Evaluator, all: &[Table]) -> Vec<SeriesAnswer> {
    let answer = |(number, table): (usize, &Table)| {
        let mut series = evaluator.begin(format!(r"cpu,host=a\,b,n={number:02}").into())?;
        series.push(rows(table, i64::MIN..i64::MAX, false));
        series.finish()
    };
    all.iter().enumerate().filter_map(answer).collect()
}

fn entries(mut packer: Packer, answers: &[SeriesAnswer]) -> Vec<Bytes> {
    let mut entries = Vec::new();
    let mut pass_on = |entry: &mut Vec<u8>| entries.push(std::mem::take(entry).into());
    for answer in answers {
        packer.push(answer.clone(), &mut Vec::new(), &mut pass_on);
    }
    packer.flush(&mut Vec::new(), pass_on);
    entries
}

proptest! {
    #[test]
    fn packs_give_the_answers_of_their_series(
        all in vec(table(), 1..20),
        selection in selection(),
        seed in any::<Option<u64>>(),
        cut in prop_oneof![Just(usize::MAX), 1_usize..1_000],
        most_bytes in 1_usize..20_000,
    ) {
        let evaluator = Evaluator::new(selection).unwrap().with_digest(seed);
        let Some(packer) = evaluator.packer(most_bytes) else { return Ok(()) };
        let expected = answers(&evaluator.cut_after(cut), &all);

        let mut found = Vec::new();
        for entry in entries(packer, &expected) {
            let mut surcharge = 0;
            EncodedAnswer::parse_each(&entry, |answer| {
                surcharge += answer.surcharge();
                found.push(answer.decode().unwrap());
            }).unwrap();
            prop_assert_eq!(EncodedAnswer::surcharge_of(&entry), surcharge);
            prop_assert_eq!(EncodedAnswer::last_key(&entry).unwrap(), &found.last().unwrap().key[..]);
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn a_damaged_pack_is_refused_or_can_be_read(
        all in vec(table(), 2..5),
        (at, byte) in any::<(prop::sample::Index, u8)>(),
    ) {
        let evaluator = Evaluator::new(Selection::default()).unwrap().with_digest(Some(1));
        for entry in entries(Packer::new(usize::MAX), &answers(&evaluator, &all)) {
            let mut changed = entry.to_vec();
            let at = at.index(entry.len());
            changed[at] = byte;
            for bytes in [changed.into(), entry.slice(..at)] {
                let _ = EncodedAnswer::parse_each(&bytes, |answer| drop(answer.decode()));
            }
        }
    }
}

#[test]
fn a_read_of_versions_gets_no_packs() {
    let packs = |output| {
        let evaluator = Evaluator::new(Selection { output, ..Selection::default() }).unwrap();
        evaluator.packer(usize::MAX).is_some()
    };
    assert!(packs(Output::Rows { newest_first: false, limit: 0 }));
    assert!(!packs(Output::Versions { newest_first: false, limit: 0 }));
}
