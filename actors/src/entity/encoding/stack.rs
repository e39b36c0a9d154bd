//! Stack limits: a value is stored only if every thread that runs handlers can read it.
//!
//! The limit is in bytes and not in levels, because the stack of a level depends on its type.

use postcard::de_flavors::{Flavor, Slice, UnexpectedEnd};

/// The stack that encoding a value, and decoding it again, may use. Up to release 0.5.0, this was
/// the whole stack of a handler, so all stored values are within it.
pub(in crate::entity) const VALUE_STACK_BYTES: usize = 8 << 20;

pub(super) const TOO_DEEP: &str = "it nests too deeply; store a long chain as a list";

/// The lowest address that the stack may reach. Stacks grow downward on all supported systems.
#[derive(Clone, Copy)]
pub(super) struct StackLimit(usize);

#[inline]
fn stack_pointer() -> usize {
    let local = 0_u8;
    (&raw const local).addr()
}

impl StackLimit {
    pub(super) const NONE: StackLimit = StackLimit(0);

    pub(super) fn for_writing() -> StackLimit {
        StackLimit(stack_pointer().saturating_sub(VALUE_STACK_BYTES))
    }

    #[inline]
    pub(super) fn is_exceeded(self) -> bool {
        stack_pointer() < self.0
    }
}

/// postcard's input, which ends early at a stack limit. Each level of a recursive type reads a tag
/// or a length.
pub(super) struct LimitedInput<'a>(pub(super) Slice<'a>, pub(super) StackLimit);

impl<'a> Flavor<'a> for LimitedInput<'a> {
    type Remainder = &'a [u8];
    type PopError = UnexpectedEnd;
    type FinalizeError = !;

    #[inline]
    fn pop(&mut self) -> Result<u8, UnexpectedEnd> {
        if self.1.is_exceeded() { Err(UnexpectedEnd) } else { self.0.pop() }
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }

    #[inline]
    fn try_take_n(&mut self, count: usize) -> Result<&'a [u8], UnexpectedEnd> {
        self.0.try_take_n(count)
    }

    fn finalize(self) -> Result<&'a [u8], !> {
        self.0.finalize()
    }
}
