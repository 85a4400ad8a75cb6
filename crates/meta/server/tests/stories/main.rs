//! Integration tests of complete members, over real sockets and disks.

mod activity;
mod client;
mod cluster;
mod etcd;
mod etcdctl;
mod fences;
mod gather;
mod health;
mod kill;
mod members;
mod osds;
mod placement;
mod replay;
mod security;
mod support;
mod upgrade;
