// Splits SQL into tokens and statements, far enough to tell names from strings and comments. Postgres does the parsing.

/** @typedef {{kind: "comment" | "string" | "quoted" | "word" | "number" | "other", text: string, start: number}} Token */

// An unfinished string or name reaches to the end of the text, as it does while the user types.
const TOKEN =
  /(?<comment>--.*|\/\*)|(?<string>[eE]'(?:[^'\\]+|\\[^]|'')*'?|'(?:[^']+|'')*'?|(?<tag>\$(?:[\p{L}_][\p{L}\d_]*)?\$)[^]*?(?:\k<tag>|$))|(?<quoted>"(?:[^"]|"")*"?)|(?<word>[\p{L}_][\p{L}\d_$]*)|(?<number>\d+)|\S/gu;
const KINDS = /** @type {const} */ (["comment", "string", "quoted", "word", "number"]);

/** Block comments nest. @param {string} text @param {number} start */
function commentEnd(text, start) {
  const marks = /\/\*|\*\//g;
  marks.lastIndex = start;
  for (let depth = 0, mark; (mark = marks.exec(text));) {
    if (!(depth += mark[0] === "/*" ? 1 : -1)) return marks.lastIndex;
  }
  return text.length;
}

/** @param {string} text */
export function tokens(text) {
  /** @type {Token[]} */
  const found = [];
  const pattern = new RegExp(TOKEN);
  for (let match; (match = pattern.exec(text));) {
    const { groups, index: start } = match;
    if (match[0] === "/*") pattern.lastIndex = commentEnd(text, start);
    found.push({ kind: KINDS.find((kind) => groups?.[kind]) ?? "other", text: text.slice(start, pattern.lastIndex), start });
  }
  return found;
}

/** Each with its semicolon, and without comments. @param {Token[]} all */
export function statements(all) {
  /** @type {Token[][]} */
  const found = [[]];
  for (const token of all) {
    if (token.kind !== "comment") found[found.length - 1].push(token);
    if (token.text === ";") found.push([]);
  }
  return found;
}

/** The name that a word or a quoted token stands for. @param {Token} [token] */
export function nameOf(token) {
  if (token?.kind === "quoted") return token.text.replace(/^"|"$/g, "").replaceAll('""', '"');
  return token?.kind === "word" ? token.text.toLowerCase() : undefined;
}

/** Whether the script has an EXPLAIN ANALYZE of a write, with no ROLLBACK as the next end of its transaction. @param {string} text */
export function commitsAnalyzedWrite(text) {
  if (!/explain/i.test(text)) return false;
  let isPending = false;
  for (const statement of statements(tokens(text))) {
    const words = statement.flatMap((token) => (token.kind === "word" ? token.text.toLowerCase() : [])).join(" ");
    const writes = /\b(insert|(?<!\b(for|key) )update|delete|merge|create|refresh|execute|into)\b/.test(words);
    if (/^explain\b.*\banaly[sz]e\b/.test(words) && writes) isPending = true;
    else if (/^(rollback|abort)\b(?!.* to\b)/.test(words)) isPending = false;
    else if (isPending && /^(commit|end)\b/.test(words)) break;
  }
  return isPending;
}
