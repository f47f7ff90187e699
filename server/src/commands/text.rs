//! The results of subcommands as tables.

use crate::rules::Explanation;

type Row = Vec<String>;

pub(super) fn explanation(explanation: &Explanation) -> String {
    let items = explanation.items.iter().map(|item| {
        let value = item.value.as_ref().map_or_else(|| " with any value".to_owned(), |value| format!("={value}"));
        row("item", format!("{}{value}, at {}:{}", item.key, item.file, item.line))
    });
    table(&items.chain(rule(explanation)).collect::<Vec<_>>())
}

fn rule(Explanation { rule, no_rule, .. }: &Explanation) -> impl Iterator<Item = Row> {
    let rule = rule.iter().flat_map(|rule| {
        [row("rule", format!("{}, at {}:{}", rule.path, rule.file, rule.line)), row("limit", &rule.description)]
    });
    rule.chain(no_rule.iter().map(|cause| row("no rule", cause)))
}

fn row(name: &str, value: impl ToString) -> Row {
    vec![name.to_owned(), value.to_string()]
}

/// Aligns the columns of rows that have the same length.
fn table(rows: &[Row]) -> String {
    let rows: Vec<Row> = rows.iter().map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let line = |row: &Row| {
        let cells: Vec<_> = row.iter().enumerate().map(|(column, cell)| format!("{cell:0$}", width(column))).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Escapes the characters that a terminal would act on.
pub(super) fn printable(text: &str) -> String {
    text.chars()
        .map(|char| if "\"'\\".contains(char) { char.into() } else { char.escape_debug().to_string() })
        .collect()
}
