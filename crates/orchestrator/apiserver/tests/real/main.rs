//! The server on a real etcd, with the clients that people and programs use: the real kubectl, and the library that
//! the controllers are written with.

mod chart;
mod clients;
mod definitions;
mod kubectl;
mod limits;
mod servers;
mod services;
mod sidecars;
mod stand;
mod streams;
mod writes;
