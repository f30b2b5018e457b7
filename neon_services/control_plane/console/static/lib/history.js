// The editor's history and draft. They stay in this browser until logout. Text that may hold a password stays only in memory.

import { now, storageOwner } from "./api.js";

const ENTRIES_MAX = 50;
const TEXT_MAX = 20_000;
/** @param {string} text */
export const isStorable = (text) => text.length <= TEXT_MAX && !/password|:\/\/\S*@/i.test(text);

/** The drafts as they were typed, also those that must not be stored. */
const typed = new Map();
addEventListener("sessionend", () => typed.clear());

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
    return typed.get(this.draftName) ?? sessionStorage.getItem(this.draftName);
  }

  set draft(text) {
    typed.set(this.draftName, text);
    sessionStorage.setItem(this.draftName, isStorable(text) ? text : "");
  }

  /** Of an editor with tabs. @returns {{texts: string[], active: number}} */
  get drafts() {
    const name = `${this.draftName} tabs`;
    return typed.get(name) ?? JSON.parse(sessionStorage.getItem(name)) ?? { texts: ["SELECT version();"], active: 0 };
  }

  set drafts({ texts, active }) {
    typed.set(`${this.draftName} tabs`, { texts, active });
    const storable = texts.map((text) => (isStorable(text) ? text : ""));
    sessionStorage.setItem(`${this.draftName} tabs`, JSON.stringify({ texts: storable, active }));
  }
}
