//! Tests of the bridge: its wire format, and its behavior over an in-memory network and over TCP.

mod addresses;
mod codec;
mod connections;
mod golden;
mod paused_receiver;
mod releases;
mod support;
mod unauthenticated;
