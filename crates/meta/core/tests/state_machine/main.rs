//! Integration tests of the metadata state machine.

mod cluster;
mod domains;
mod members;
mod models;
mod moving;
mod moving_model;
mod scrubs;
mod stories;
mod versions;
