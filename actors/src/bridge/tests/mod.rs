//! Tests of the bridge: its bytes, and its behaviour over a network in memory and over TCP.

mod addresses;
mod codec;
mod connections;
mod golden;
mod support;
mod unauthenticated;
