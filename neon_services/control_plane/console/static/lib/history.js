// The editor's history and draft. They stay in this browser until logout, and skip text that may hold a password.

import { now, storageOwner } from "./api.js";

const ENTRIES_MAX = 50;
const TEXT_MAX = 20_000;
/** @param {string} text */
export const isStorable = (text) => text.length <= TEXT_MAX && !/password|:\/\/\S*@/i.test(text);

export class History {
  /** A draft belongs to its branch, so that switching never makes it ready to run elsewhere. @param {string} projectId @param {string} branchId */
  constructor(projectId, branchId) {
    this.name = `sql ${storageOwner()} ${projectId}`;
    this.draftName = `${this.name} ${branchId}`;
  }

  /** @returns {{text: string, branch: string, time: number}[]} */
  get entries() {
    return JSON.parse(localStorage.getItem(this.name) ?? "[]");
  }

  /** @param {string} text @param {string} branch */
  add(text, branch) {
    const entries = [{ text, branch, time: now() }, ...this.entries.filter((entry) => entry.text !== text)];
    if (isStorable(text)) localStorage.setItem(this.name, JSON.stringify(entries.slice(0, ENTRIES_MAX)));
  }

  clear() {
    localStorage.removeItem(this.name);
  }

  get draft() {
    return sessionStorage.getItem(this.draftName);
  }

  set draft(text) {
    sessionStorage.setItem(this.draftName, isStorable(text) ? text : "");
  }

  /** Of an editor with tabs. @returns {{texts: string[], active: number}} */
  get drafts() {
    return JSON.parse(sessionStorage.getItem(`${this.draftName} tabs`)) ?? { texts: ["SELECT version();"], active: 0 };
  }

  set drafts({ texts, active }) {
    const storable = texts.map((text) => (isStorable(text) ? text : ""));
    sessionStorage.setItem(`${this.draftName} tabs`, JSON.stringify({ texts: storable, active }));
  }
}
