//! Integration tests of the attach daemon, on real block devices and sockets.

mod handover;
mod identity;
mod nbd_socket;
mod support;
mod versions;
