//! Bounded connection pool of an open loop.
//!
//! A connection carries one operation at a time. The connection that has been idle longest is used
//! first, which spreads the operations over the servers.

use std::collections::VecDeque;

pub struct Pool {
    idle: VecDeque<usize>,
    is_busy: Vec<bool>,
}

impl Pool {
    /// Creates a pool of the idle connections `0..size`.
    pub fn new(size: usize) -> Pool {
        Pool { idle: (0..size).collect(), is_busy: vec![false; size] }
    }

    pub fn acquire(&mut self) -> Option<usize> {
        let connection = self.idle.pop_front()?;
        self.is_busy[connection] = true;
        Some(connection)
    }

    /// Has no effect on an idle connection, so a client may call this whenever its connection
    /// breaks.
    pub fn release(&mut self, connection: usize) {
        if std::mem::take(&mut self.is_busy[connection]) {
            self.idle.push_back(connection);
        }
    }

    pub fn is_exhausted(&self) -> bool {
        self.idle.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquire_all(pool: &mut Pool) -> Vec<usize> {
        std::iter::from_fn(|| pool.acquire()).collect()
    }

    #[test]
    fn connections_are_reused_in_the_order_of_their_release() {
        let mut pool = Pool::new(3);
        assert_eq!(acquire_all(&mut pool), [0, 1, 2]);
        assert!(pool.is_exhausted());
        pool.release(2);
        pool.release(0);
        assert!(!pool.is_exhausted());
        assert_eq!(acquire_all(&mut pool), [2, 0]);
    }

    #[test]
    fn releasing_an_idle_connection_does_not_enlarge_the_pool() {
        let mut pool = Pool::new(2);
        assert_eq!(pool.acquire(), Some(0));
        for connection in [0, 0, 1] {
            pool.release(connection);
        }
        assert_eq!(acquire_all(&mut pool), [1, 0]);
    }
}
