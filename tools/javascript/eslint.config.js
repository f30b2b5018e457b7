import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { files: ["neon_services/**"], languageOptions: { globals: globals.browser } },
  { files: ["tests/**", "tools/**"], languageOptions: { globals: globals.node } },
];
