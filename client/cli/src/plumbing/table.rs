//! Tables of text.

use berth_wire::message::printable;
use comfy_table::{Table, presets};

/// Formats rows as a table with a header.
pub(crate) fn format_table(header: &[&str], lines: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = TextTable::new(header);
    for line in lines {
        table.add_row(line);
    }
    table.render()
}

/// A table with one line for each row, whatever its cells contain.
pub(crate) struct TextTable(Table);

impl TextTable {
    pub(crate) fn new(header: &[&str]) -> Self {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(header.iter().map(|title| printable(title)));
        for column in table.column_iter_mut() {
            column.set_padding((0, 3));
        }
        Self(table)
    }

    pub(crate) fn add_row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.0.add_row(cells.into_iter().map(|cell| printable(&cell)));
    }

    pub(crate) fn render(&self) -> String {
        self.0.trim_fmt() + "\n"
    }
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_stays_in_its_line_and_column() {
        let row = vec!["a\nb\tc".to_owned(), "\u{1b}[2J\u{9b}\u{202e}".to_owned()];
        assert_eq!(
            format_table(&["A", "LONG"], [row].into_iter()),
            "A         LONG\na\\nb\\tc   \\u{1b}[2J\\u{9b}\\u{202e}\n"
        );
    }
}
