//! Model checking of the register and of chains.

mod chain;
mod copy_on_write;
mod register;
