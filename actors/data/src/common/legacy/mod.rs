//! Readers of the forms that only older releases write.

pub(super) mod failure;
