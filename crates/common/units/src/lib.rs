//! Parsers for the sizes (`1.5Gi`), rates and durations (`1h30m`) in command-line flags and class parameters.
//!
//! `docs/operating/cli.md` describes the grammar. The quantity fields of API objects have another: see `cairn-quantity`.

#![forbid(unsafe_code)]

mod duration;
#[cfg(test)]
mod fuzz;
mod number;
mod size;

pub use duration::{DurationError, format_duration, parse_duration, parse_duration_in, parse_period};
pub use size::{SizeError, parse_block_size, parse_count, parse_rate, parse_size};
