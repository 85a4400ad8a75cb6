//! Integration tests of the PG state machine.

mod fill;
mod join;
mod maps;
mod member;
mod scrub;
