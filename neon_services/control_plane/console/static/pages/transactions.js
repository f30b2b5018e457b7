// Lists the transactions of a period, shows one, and undoes it.

import { undoView } from "../dialogs/undo.js";
import { Connection } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { dateTime, number } from "../lib/format.js";
import { checkbox, field, form, input } from "../lib/forms.js";
import { changedTables, moment, onlyTable, showJob, summary } from "../lib/row_history.js";
import { actions, badge, button, card, empty, heading, table } from "../lib/ui.js";

/** @typedef {import("../lib/row_history.js").Transaction} Transaction */

/** @param {Connection} connection @param {Transaction} transaction @param {() => void} back */
function transactionView(connection, { id, xid, committed_at: time }, back) {
  const [rows, undo, body] = [h("div"), h("div"), { ...connection.login, transaction_id: id }];
  /** @param {Record<string, any>} values */
  function prepare({ skip, fire }) {
    const options = { ...body, skip_conflicts: Boolean(skip), fire_triggers: Boolean(fire) };
    return showJob(connection.context, undo, "undo", options, (report) => undoView(connection, report));
  }
  const fields = [
    h("p.muted", "Preparing changes nothing: you get SQL to read, try and apply. An undo covers up to 250,000 rows."),
    checkbox("skip", "Leave out the rows that have conflicts"),
    checkbox("fire", "Let triggers fire during the undo"),
  ];
  showJob(connection.context, rows, "transaction", body, changedTables);
  const title = `Transaction ${xid}, committed ${dateTime(time)}`;
  const head = card(title, button("Back to the list", back, "small"), h(".padded", form(fields, "Prepare undo", prepare)));
  return h(".stack", head, undo, rows);
}

/** @param {import("../lib/context.js").Context} context */
export default async function transactionsPage(context) {
  const [connection, place, list] = [await Connection.open(context), h("div"), h("div")];
  const back = () => void fill(place, overview);
  connection.onchange = () => {
    fill(list);
    back();
  };
  /** @type {Record<string, (one: any) => import("../lib/dom.js").Content>} */
  const columns = {
    Committed: (one) => [dateTime(one.committed_at), " ", one.ddl && badge("DDL", "warn"), h("small.muted", `xid ${one.xid}`)],
    Rows: (one) => `${number(one.rows)}${one.partial ? " or more" : ""}`,
    Tables: (/** @type {Transaction} */ one) =>
      one.tables.map((counts) => h("div", counts.table, h("small.muted", summary(counts)))),
    Actions: (one) => actions(button("Show", () => fill(place, transactionView(connection, one, back)), "small")),
  };
  /** @param {Record<string, any>} values */
  function search({ since, until, name }) {
    const body = { database_name: connection.database.value, since: moment(since), until: moment(until), tables: onlyTable(name) };
    const none = empty("transactions", "No transactions", "Nothing was written there in this period.");
    return showJob(context, list, "transactions", body, ({ transactions }) =>
      h(".card", transactions.length ? table(transactions, columns) : none),
    );
  }
  const fields = h(
    ".fields",
    field("From", input("since", { type: "datetime-local", step: 1 }), "Empty: an hour before the end."),
    field("To", input("until", { type: "datetime-local", step: 1 }), "Empty: now."),
    field("Table", input("name", { placeholder: "All" })),
  );
  const overview = h(".stack", h(".card.padded", form(fields, "List transactions", search)), list);
  back();
  const subtitle = `The 100 largest of a period on ${context.branch.name}. See what one did, and undo only that.`;
  return [heading("Transactions", subtitle, connection.fields), place];
}
