// What new JavaScript and TypeScript have to keep to; scripts/test lint runs it from the top of the checkout.

import { fileURLToPath } from "node:url";
import js from "@eslint/js";
import globals from "globals";
import typescript from "typescript-eslint";

export default [
  {
    ignores: [
      "**/node_modules/**",
      "target/**",
      "examples/assistant/{.venv,public}/**",
      "examples/fleet/.venv/**",
      "tests/fuzz/**",
      "sdk/typescript/dist/**",
      "tests/projects/chat/dist/**",
    ],
  },
  js.configs.recommended,
  {
    languageOptions: { ecmaVersion: 2024, sourceType: "module", globals: globals.node },
    linterOptions: { reportUnusedDisableDirectives: "error" },
    rules: {
      eqeqeq: "error",
      "no-unused-vars": ["error", { argsIgnorePattern: "^_", varsIgnorePattern: "^_", ignoreRestSiblings: true }],
      // What users send may hold any character, and tests say so.
      "no-control-regex": "off",
      "no-var": "error",
      "prefer-const": "error",
      "no-implicit-coercion": ["error", { boolean: true, number: false, string: false }],
      "no-throw-literal": "error",
    },
  },
  ...typescript.config({
    files: ["sdk/typescript/src/**/*.ts"],
    extends: [typescript.configs.recommendedTypeChecked],
    languageOptions: {
      parserOptions: {
        projectService: true,
        tsconfigRootDir: fileURLToPath(new URL("../sdk/typescript", import.meta.url)),
      },
    },
    rules: { "@typescript-eslint/no-unused-vars": ["error", { argsIgnorePattern: "^_" }] },
  }),
  {
    files: ["sdk/typescript/src/**/*.ts"],
    ignores: ["sdk/typescript/src/worker/errors.ts"],
    rules: {
      "no-restricted-syntax": [
        "error",
        {
          selector: ":not([callee.name=asLibraryError]) > NewExpression[callee.name=/^(Fatal|Retry|RetryLater)$/]",
          message: "Another owner may read this error's message. Use libraryFatal or asLibraryError.",
        },
      ],
    },
  },
  ...typescript.config({
    files: ["examples/{use-chat,assistant/page}/*.{ts,tsx}"],
    extends: [typescript.configs.recommended],
  }),
  {
    files: ["tests/projects/*/*.mjs"],
    languageOptions: { globals: { ...globals.browser, WebSocketPair: false, WebSocketRequestResponsePair: false } },
  },
  { files: ["node/src/console/assets/*.js"], languageOptions: { globals: globals.browser } },
  {
    // Agents have decorators, which ESLint's own parser does not know.
    files: ["tests/hosted/programs/*.mjs", "tests/projects/room/*.mjs"],
    languageOptions: { parser: typescript.parser },
  },
  {
    // The published example, kept as it is written.
    files: ["tests/hosted/programs/chat-agent.mjs"],
    rules: { "no-unused-vars": "off", "prefer-const": "off" },
  },
];
