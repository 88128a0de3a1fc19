//! Splits list responses into pages. A page is built while the state is locked, so it is limited to
//! about a millisecond of work, and to the size of one message.

use prost::Message;

/// Maximum number of rows per page.
const MAX_PAGE_ROWS: usize = 1_000;
/// A page also ends once it reaches this size.
const MAX_PAGE_BYTES: usize = 4 * 1024 * 1024;

/// Returns the first page of `rows`, and whether more rows follow.
pub fn first_page<T: Message>(rows: impl Iterator<Item = T>) -> (Vec<T>, bool) {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for row in rows {
        if page.len() == MAX_PAGE_ROWS || bytes >= MAX_PAGE_BYTES {
            return (page, true);
        }
        bytes += row.encoded_len();
        page.push(row);
    }
    (page, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_by_rows_and_by_bytes_and_says_when_it_is_the_last() {
        let rows = |count, bytes| (0..count).map(move |_| "x".repeat(bytes));
        let made = |count, bytes| {
            let (page, more) = first_page(rows(count, bytes));
            (page.len(), more)
        };
        assert_eq!(made(0, 1), (0, false));
        assert_eq!(made(MAX_PAGE_ROWS, 1), (MAX_PAGE_ROWS, false));
        assert_eq!(made(MAX_PAGE_ROWS + 1, 1), (MAX_PAGE_ROWS, true));
        assert_eq!(made(3, MAX_PAGE_BYTES), (1, true));
        assert_eq!(made(1, MAX_PAGE_BYTES), (1, false));
    }
}
