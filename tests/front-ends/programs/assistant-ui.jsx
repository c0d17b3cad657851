// The assistant-ui page of docs/react.md.

import { Chat } from "manual:0";
import { mount } from "./mount.jsx";

mount(Chat);
