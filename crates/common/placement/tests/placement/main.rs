//! Integration tests of placement.

mod balance;
mod properties;
