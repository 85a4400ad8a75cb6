//! Integration tests of the attach daemon, on real block devices and sockets.

mod handover;
mod identity;
mod nbd_socket;
mod rolling_update;
mod support;
mod versions;
