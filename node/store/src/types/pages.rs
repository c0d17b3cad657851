//! The pages of lists.

/// Some lists stop counting their total at this number.
pub const COUNTED_MAX: u64 = 10_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultPage<T> {
    /// Newest first.
    pub items: Vec<T>,
    /// The size of the entire list. Some lists cap it at [`COUNTED_MAX`].
    pub total: u64,
    /// Cursor of the next page, if any.
    pub next: Option<[u8; 16]>,
}

#[derive(Clone, Copy, Debug)]
pub struct PageRequest {
    pub limit: usize,
    /// The previous page's [`ResultPage::next`].
    pub after: Option<[u8; 16]>,
}
