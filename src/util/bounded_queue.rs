//! A queue bounded by item count and total size.

use std::collections::VecDeque;

/// A FIFO queue bounded by item count and total bytes.
///
/// When the queue is full, the caller decides whether to reject the new item, drop older items or clear the
/// queue.
#[derive(Debug)]
pub struct BoundedQueue<T> {
    /// Each item with its size in bytes.
    items: VecDeque<(T, usize)>,
    /// Total size of all items.
    bytes: usize,
    /// Maximum number of items.
    max: usize,
    max_bytes: usize,
}

impl<T> BoundedQueue<T> {
    /// Creates a queue that holds at most `max_items` items and `max_bytes` bytes in total.
    pub fn new(max_items: usize, max_bytes: usize) -> Self {
        Self { items: VecDeque::new(), bytes: 0, max: max_items, max_bytes }
    }

    /// Returns whether an item of size `bytes` fits. An empty queue accepts an item of any size, because an
    /// oversized item could otherwise never be queued.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.items.len() < self.max && (self.items.is_empty() || self.bytes + bytes <= self.max_bytes)
    }

    /// Appends an item of size `bytes`.
    ///
    /// # Errors
    /// Returns the item if it does not fit.
    pub fn push(&mut self, item: T, bytes: usize) -> Result<(), T> {
        if !self.has_room(bytes) {
            return Err(item);
        }
        self.push_over(item, bytes);
        Ok(())
    }

    /// Appends an item, ignoring the limits.
    pub fn push_over(&mut self, item: T, bytes: usize) {
        self.bytes += bytes;
        self.items.push_back((item, bytes));
    }

    /// Puts a [popped](Self::pop) item back at the front of the queue.
    pub fn put_back(&mut self, item: T, bytes: usize) {
        self.bytes += bytes;
        self.items.push_front((item, bytes));
    }

    /// Removes and returns the first item.
    pub fn pop(&mut self) -> Option<T> {
        let (item, bytes) = self.items.pop_front()?;
        self.bytes -= bytes;
        Some(item)
    }

    /// Returns the first item and its size in bytes.
    pub fn front(&self) -> Option<(&T, usize)> {
        self.items.front().map(|(item, bytes)| (item, *bytes))
    }

    /// Removes and returns all items.
    pub fn take_all(&mut self) -> impl ExactSizeIterator<Item = T> + use<T> {
        self.bytes = 0;
        std::mem::take(&mut self.items).into_iter().map(|(item, _)| item)
    }

    /// Frees the memory for more than `len` items, unless it is in use.
    pub fn shrink_to(&mut self, len: usize) {
        self.items.shrink_to(len);
    }

    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns the total size of all items, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_apply_except_to_a_single_large_item() {
        let mut queue = BoundedQueue::new(3, 10);
        assert_eq!(["large", "x"].map(|item| queue.push(item, 11)), [Ok(()), Err("x")]);
        assert_eq!(queue.pop(), Some("large"));
        assert_eq!(["a", "b"].map(|item| queue.push(item, 5)), [Ok(()), Ok(())]);
        assert_eq!(queue.push("c", 1), Err("c"), "exceeds the byte limit");
        assert_eq!(["d", "e"].map(|item| queue.push(item, 0)), [Ok(()), Err("e")], "exceeds the item limit");
        queue.push_over("f", 7);
        assert_eq!((queue.len(), queue.bytes(), queue.front()), (4, 17, Some((&"a", 5))));
        let first = queue.pop().unwrap();
        queue.put_back(first, 5);
        assert_eq!(queue.take_all().collect::<Vec<_>>(), ["a", "b", "d", "f"]);
        assert_eq!((queue.is_empty(), queue.bytes()), (true, 0));
    }
}
