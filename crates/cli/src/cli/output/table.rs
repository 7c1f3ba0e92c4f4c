//! Tables: their columns, and their layout.

use std::fmt::{self, Display};

use comfy_table::{ColumnConstraint, ContentArrangement, TableStyle, Width};

use super::escape;

/// A complete table with a row for each item. A column has its heading and its value in one place.
pub struct Table<T> {
    items: Vec<T>,
    /// What stands before the first column.
    indent: String,
    /// The headings of its columns.
    pub headings: Vec<String>,
    /// The cells of each item.
    pub rows: Vec<Vec<String>>,
}

impl<T: Copy> Table<T> {
    /// A table of these items, without columns yet.
    pub fn of(items: impl IntoIterator<Item = T>) -> Self {
        Self::indented("", items)
    }

    /// Like [`Self::of`], with `indent` before each line.
    pub fn indented(indent: &str, items: impl IntoIterator<Item = T>) -> Self {
        let items = Vec::from_iter(items);
        Self {
            indent: indent.to_owned(),
            headings: Vec::new(),
            rows: vec![Vec::new(); items.len()],
            items,
        }
    }

    /// Adds a column. `value` is called for the items in their order.
    pub fn column<V: Display>(mut self, heading: &str, mut value: impl FnMut(T) -> V) -> Self {
        let indent = std::mem::take(&mut self.indent);
        self.headings.push(format!("{indent}{heading}"));
        for (row, item) in self.rows.iter_mut().zip(&self.items) {
            row.push(format!("{indent}{}", value(*item)));
        }
        self
    }
}

impl<T> Display for Table<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Grid::new(&self.headings).render(&self.rows, true))
    }
}

/// The text of a cell whose value can be missing.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// The layout of a table, without borders. Column widths only grow, so that rows printed later by
/// a watch still line up.
#[derive(Debug, Clone)]
pub struct Grid {
    headings: Vec<String>,
    widths: Vec<u16>,
}

impl Grid {
    /// A table with these headings.
    pub fn new(headings: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let headings: Vec<String> = headings.into_iter().map(Into::into).collect();
        Self {
            widths: vec![0; headings.len()],
            headings,
        }
    }

    /// Formats rows, with the headings if `headings` is set.
    pub fn render(&mut self, rows: &[Vec<String>], headings: bool) -> String {
        let mut table = comfy_table::Table::new();
        table
            .load_style(TableStyle::new())
            .set_content_arrangement(ContentArrangement::Disabled);
        if headings {
            table.add_row(&self.headings);
        }
        for row in rows {
            table.add_row(row.iter().map(|cell| {
                // A cell is always one line, even if its text has line breaks.
                cell.replace(escape::is_unseen, " ")
            }));
        }
        let content = table.column_max_content_widths();
        for (index, width) in self.widths.iter_mut().enumerate() {
            *width = (*width).max(content.get(index).copied().unwrap_or(0));
            if let Some(column) = table.column_mut(index) {
                column.set_padding((0, 3));
                let least = width.saturating_add(3);
                column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(least)));
            }
        }
        let mut text = String::new();
        for line in table.lines() {
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_stand_under_their_headings_also_later() {
        let mut grid = Grid::new(["NAME", "SITE"]);
        let row = |name: &str, site: &str| vec![name.to_owned(), site.to_owned()];
        assert_eq!(
            grid.render(&[row("shop", "-"), row("long-name", "a b")], true),
            "NAME        SITE\nshop        -\nlong-name   a b\n"
        );
        assert_eq!(
            grid.render(&[row("x", "osl1\ny")], false),
            "x           osl1 y\n"
        );
    }
}
