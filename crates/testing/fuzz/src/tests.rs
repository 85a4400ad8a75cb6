//! The fuzzer finds bugs that are injected into a small decoder.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::{Mode, Target, Verdict};

fn sum(bytes: &[u8]) -> [u8; 4] {
    bytes.iter().fold(7u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(u32::from(*byte))).to_le_bytes()
}

/// The format is a checksum, a 16-bit length and data.
fn target() -> Target {
    Target::new("example", [b"....\x05\0hello"]).repair(|input| {
        if let Some((stored, body)) = input.split_first_chunk_mut() {
            *stored = sum(body);
        }
    })
}

fn open(input: &[u8]) -> Result<(usize, &[u8]), String> {
    let (_, body) = input.split_first_chunk().filter(|(stored, body)| **stored == sum(body)).ok_or("checksum")?;
    let (len, data) = body.split_first_chunk().ok_or("short")?;
    Ok((u16::from_le_bytes(*len).into(), data))
}

fn correct(input: &[u8]) -> Verdict {
    let (len, data) = open(input)?;
    data.get(..len).map(drop).ok_or_else(|| "length".to_owned())
}

fn trusts_the_length(input: &[u8]) -> Verdict {
    let (len, data) = open(input)?;
    std::hint::black_box(&data[..len]);
    Ok(())
}

fn failure(target: Target, mode: &Mode, check: impl Fn(&[u8]) -> Verdict) -> String {
    let panic = catch_unwind(AssertUnwindSafe(|| target.run_in(mode, &check))).expect_err("the run fails");
    panic.downcast_ref::<String>().cloned().unwrap_or_else(|| panic.downcast_ref::<&str>().expect("text").to_string())
}

#[test]
fn a_correct_decoder_passes_and_sees_the_same_inputs_in_every_run() {
    let inputs = || {
        let seen = RefCell::new(Vec::with_capacity(6000));
        target().run_in(&Mode::Short, &|input| {
            seen.borrow_mut().push(sum(input));
            correct(input)
        });
        seen.into_inner()
    };
    assert_eq!(inputs(), inputs());
}

#[test]
fn a_panic_behind_a_checksum_is_found_saved_and_replayed() {
    let current = std::env::temp_dir().join(format!("cairn-fuzz-test-{}", std::process::id()));
    let long = Mode::Long { seed: 3, duration: Duration::ZERO, current: current.clone() };
    let found = failure(target(), &long, trusts_the_length);
    let replayed = failure(target(), &Mode::Replay(current.clone()), trusts_the_length);
    std::fs::remove_file(current).unwrap();
    assert!(found.contains("cargo xtask fuzz example --seed 3"), "{found}");
    assert!(replayed.contains("out of range"), "{replayed}");
}

#[test]
fn an_allocation_from_an_unchecked_length_is_found() {
    let message = failure(target(), &Mode::Short, |input| {
        std::hint::black_box(Vec::<u64>::with_capacity(open(input)?.0));
        correct(input)
    });
    assert!(message.contains("failed"), "{message}");
}

#[test]
fn a_target_that_never_gets_past_the_checksum_fails() {
    let seed = [&sum(b"\0\0")[..], b"\0\0"].concat();
    let calls = RefCell::new(0);
    let message = failure(Target::new("example", [seed]), &Mode::Short, |_| {
        if calls.replace_with(|calls| *calls + 1) == 0 { Ok(()) } else { Err("checksum".to_owned()) }
    });
    assert!(message.contains("under 1 %"), "{message}");
}
