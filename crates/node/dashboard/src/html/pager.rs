//! Splits a long list into pages.

use maud::{Markup, html};

use super::format::count;

pub(crate) struct Pager {
    /// From 1.
    page: usize,
    size: usize,
    total: usize,
}

impl Pager {
    /// A page number out of range means the nearest page, because lists change under a bookmark.
    pub(crate) fn new(asked: Option<usize>, size: usize, total: usize) -> Self {
        Self { page: asked.unwrap_or(1).clamp(1, total.div_ceil(size).max(1)), size, total }
    }

    pub(crate) fn range(&self) -> std::ops::Range<usize> {
        (self.page - 1) * self.size..self.total.min(self.page * self.size)
    }

    /// Nothing if there is one page. `url` ends with `?` or `&`.
    pub(crate) fn links(&self, url: &str) -> Markup {
        let range = self.range();
        let link = |rel: &str, text: &str, page: Option<usize>| match page {
            Some(page) => html! { a.button rel=(rel) href={ (url) "page=" (page) } { (text) } },
            None => html! { span.button.disabled { (text) } },
        };
        html! {
            @if self.total > self.size {
                nav.pager id="pager" aria-label="Pages" {
                    span { (count(range.start as u64 + 1)) "–" (count(range.end as u64)) " of " (count(self.total as u64)) }
                    (link("prev", "Previous", (self.page > 1).then(|| self.page - 1)))
                    (link("next", "Next", (range.end < self.total).then(|| self.page + 1)))
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_page_number_gives_a_valid_range() {
        let range = |asked, total| Pager::new(asked, 50, total).range();
        assert_eq!([range(None, 0), range(Some(0), 120), range(Some(2), 120)], [0..0, 0..50, 50..100]);
        assert_eq!([range(Some(usize::MAX), 120), range(Some(3), 100)], [100..120, 50..100]);
        let last = Pager::new(Some(3), 50, 120).links("/v?").into_string();
        assert!(last.contains("101–120 of 120") && last.contains("/v?page=2") && !last.contains("page=4"), "{last}");
    }
}
