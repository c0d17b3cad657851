// The page of docs/endpoints/assistant-ui.md.

import { Chat } from "manual:0";
import { mount } from "./mount.jsx";

mount(Chat);
