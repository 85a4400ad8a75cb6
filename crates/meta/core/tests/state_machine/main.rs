//! Integration tests of the metadata state machine.

mod backups;
mod cluster;
mod domains;
mod encryption;
mod extensions;
mod members;
mod models;
mod moving;
mod moving_model;
mod retention;
mod scrubs;
mod security;
mod stories;
mod versions;
